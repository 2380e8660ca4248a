"""Describe the single file: one executable with bkctl, all its extras and its own CPython.

`make single-file` writes it as `dist/bkctl-VERSION-MACHINE`. It is a POSIX shell script, followed
by a compressed archive. The script starts with these lines, in this order:

    #!/bin/sh
    # bkctl as a single file
    # version=0.9.0
    # machine=x86_64
    # glibc=2.17
    # unpacked_size=400000000
    # build=0123456789abcdef

`machine` is the output of `uname -m`, `glibc` the oldest version that works, `unpacked_size` the
disk space in bytes, and `build` a hash of the archive's contents.

The first start unpacks the archive into `DIRECTORY/VERSION-BUILD`. DIRECTORY is the value of
BKCTL_UNPACK_DIR, and is created with mode 0700. Without that variable, it is the first usable one
of `${XDG_CACHE_HOME:-~/.cache}/bkctl/unpacked`, `/var/tmp/bkctl-UID` and `/tmp/bkctl-UID`. If the
file cannot start, it prints one line that starts with "bkctl: ", and exits with code 2.

Each of its Python processes holds a shared `flock` on `VERSION-BUILD/lock`, and each start updates
that file's modification time. A start removes the other builds in DIRECTORY that are not locked and
were not started in the last ten minutes. It leaves all other files there alone. The single file
itself can be removed or replaced by a rename while it runs.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

import msgspec

from bkctl.errors import UsageError
from bkctl.process.shortage import os_error_reason

UNPACK_DIR_VARIABLE = "BKCTL_UNPACK_DIR"

_HEADER = re.compile(
    rb"#!/bin/sh\n# bkctl as a single file\n"
    rb"# version=([\w.+]+)\n# machine=(\w+)\n# glibc=(\d+)\.(\d+)\n"
    rb"# unpacked_size=(\d+)\n# build=([0-9a-f]+)\n"
)


class SingleFile(msgspec.Struct, frozen=True):
    """The path and header fields of a self-contained bkctl executable (the "single file")."""

    path: Path
    version: str
    machine: str
    glibc: tuple[int, int]
    unpacked_size: int
    build: str


def read_single_file(path: Path) -> SingleFile:
    """Read the header of a self-contained bkctl executable; raise UsageError for another file."""
    try:
        with path.open("rb") as file:
            match = _HEADER.match(file.read(512))
    except OSError as e:
        raise UsageError(f"cannot read {path}: {os_error_reason(e)}") from None
    if match is None:
        raise UsageError(f"{path} is not bkctl's single file; build one with `make single-file`")
    version, machine, major, minor, size, build = (field.decode() for field in match.groups())
    return SingleFile(path, version, machine, (int(major), int(minor)), int(size), build)


def running_single_file() -> SingleFile | None:
    """Return the self-contained bkctl executable that is running, with symbolic links resolved.

    Return None if bkctl was installed in another way, or the file was since removed or replaced.
    """
    path, build = sys._xoptions.get("bkctl_file"), sys._xoptions.get("bkctl_build")
    if not isinstance(path, str):
        return None
    try:
        file = read_single_file(Path(path).resolve())
    except UsageError:
        return None
    return file if file.build == build else None
