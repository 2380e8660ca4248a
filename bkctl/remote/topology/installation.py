"""Copy bkctl's single-file executable to the hosts that do not have this version of bkctl."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import os
import re
import stat
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from msgspec import Struct

from bkctl import __version__
from bkctl.errors import UsageError
from bkctl.process.files.ownership import check_found
from bkctl.process.host.single_file import SingleFile, read_single_file, running_single_file
from bkctl.process.host.temp_space import mebibytes
from bkctl.process.shortage import os_error_reason
from bkctl.remote.topology.host_shell import HostShell
from bkctl.remote.topology.login import INSTALL_DIR
from bkctl.remote.topology.topology_file import Host

_HOME_ROOT = "~/.cache/bkctl/remote"
_TEMPORARY_DIRS = ("/var/tmp", "/tmp")
_MACHINES = ("x86_64", "aarch64")
_CONCURRENT_COPIES = 8
_PIECE_BYTES = 256 << 10
# For steps that work at a low priority on a busy disk, or wait for a slow network.
_SLOW_STEP_SECONDS = 900.0
_RESERVE = 512 << 20
# TiKV refuses writes when less than its reserved space is free, which by default is about this.
_TIKV_RESERVE = 5 << 30
_TIKV_RESERVE_SHARE = 0.05


class InstallPlan(Struct, frozen=True):
    """The bkctl executable to copy to a host, and the ID of the SSH user there."""

    file: SingleFile
    user_id: str


class _Root(Struct, frozen=True):
    """A host's directory for copies of bkctl; `may_be_memory` says whether it may be a tmpfs."""

    path: str
    may_be_memory: bool = True


class _Content(Struct, frozen=True):
    size: int
    sha256: str


class Installer:
    """Brings bkctl to the hosts of one run. `inform` is called with a message before each copy."""

    def __init__(self, work_dir: Path | None, inform: Callable[[str], None]) -> None:
        self._work_dir, self._inform = work_dir, inform
        self._contents: dict[Path, asyncio.Future[_Content]] = {}
        self._copies = asyncio.Semaphore(_CONCURRENT_COPIES)

    @functools.cached_property
    def _files(self) -> dict[str, SingleFile]:
        return find_single_files()

    async def plan(self, host: Host, shell: HostShell, lack: str) -> InstallPlan:
        """Select the bkctl executable to copy to `host`, without changing anything there.

        Raise UsageError if no available executable can run there. `lack` says, for that message,
        why the host has no usable bkctl.
        """
        machine, user_id, missing, libc = _fields(await shell.call("describe"), 4)
        file = self._files.get(machine)
        by_hand = "Install bkctl there with pip"
        if missing:
            problem = f"it lacks programs that a copy needs: {missing}. Install them there"
        elif machine not in _MACHINES:
            problem = f"there is no single file for its architecture, {machine}. {by_hand}"
        elif "musl" in libc:
            problem = "it has musl, but bkctl needs glibc. Run bkctl there in a container"
        elif file is None:
            problem = (
                f"this machine has no single file for {machine} to copy there. Build it with "
                f"make single-file MACHINE={machine}, and put dist/bkctl-{__version__}-{machine} "
                f"into {search_directories()[0]}"
            )
        elif (glibc := _glibc_version(libc)) is not None and glibc < file.glibc:
            problem = (
                f"its glibc {glibc[0]}.{glibc[1]} is too old for the single file, which needs "
                f"{file.glibc[0]}.{file.glibc[1]}. Upgrade its operating system, or copy its "
                "stores to another machine and use --db"
            )
        else:
            return InstallPlan(file, user_id)
        raise UsageError(f"host {host}: {lack}, and {problem}")

    async def install(self, host: Host, shell: HostShell, plan: InstallPlan) -> None:
        """Copy and unpack bkctl on a host, so that `shell` can start it, and remove old copies.

        An intact copy that is already there is reused. Raise UsageError if no directory on the host
        can hold the copy.
        """
        file, roots = plan.file, self._roots(plan.user_id)
        name = f"{file.version}-{file.machine}-{file.build}"
        with_copy = [
            root
            for root in roots
            if await shell.call("survey", root.path, name, file.machine, seconds=_SLOW_STEP_SECONDS)
        ]
        reasons = []
        for root in dict.fromkeys(with_copy + roots):
            build = f"{file.version}-{file.build}"
            reason = await shell.call("enter", root.path, name, build, seconds=_SLOW_STEP_SECONDS)
            if not reason:
                reason = await self._complete(host, shell, file, root)
                if not reason:
                    return
                await shell.call("discard", seconds=_SLOW_STEP_SECONDS)
            reasons.append(f"{root.path}: {reason[:300]}")
        raise UsageError(
            f"host {host}: no directory there can hold a copy of bkctl ({'; '.join(reasons)}). "
            "Free some space, specify a --work-dir that has space and allows programs to run, or "
            "read the other hosts with --exclude-host"
        )

    def _roots(self, user_id: str) -> list[_Root]:
        name = f"bkctl-remote-{user_id}"
        chosen = [] if self._work_dir is None else [_Root(str(self._work_dir / name))]
        temporary = [_Root(f"{each}/{name}", may_be_memory=False) for each in _TEMPORARY_DIRS]
        return [_Root(_HOME_ROOT), *chosen, *temporary]

    async def _complete(self, host: Host, shell: HostShell, file: SingleFile, root: _Root) -> str:
        """Copy the bkctl executable `file` into `root` and unpack it, skipping finished steps.

        Return the reason for a failure, or "".
        """
        if file.path not in self._contents:
            self._contents[file.path] = asyncio.ensure_future(asyncio.to_thread(_measure, file))
        sha256, is_unpacked = _fields(await shell.call("examine", seconds=_SLOW_STEP_SECONDS), 2)
        content = await self._contents[file.path]
        is_intact = sha256 == content.sha256
        needed = (0 if is_intact else content.size) + (0 if is_unpacked else file.unpacked_size)
        data_dirs = (instance.data_dir for instance in host.instances)
        reason = (
            _lack_of_space(await shell.call("space", *data_dirs), needed, root) if needed else ""
        )
        if reason:
            return reason
        if not is_intact:
            async with self._copies:
                self._inform(
                    f"copying bkctl {file.version} ({mebibytes(content.size)}) to {root.path} on "
                    f"host {host}{', whose copy is damaged' if sha256 else ''}"
                )
                reason = await shell.call(
                    "receive",
                    content.size,
                    content.sha256,
                    data=_pieces(file, content.size),
                    seconds=_SLOW_STEP_SECONDS,
                )
        return reason or await shell.call("unpack", seconds=_SLOW_STEP_SECONDS)


def _fields(reply: str, count: int) -> list[str]:
    return [field.strip() for field in (reply + "|" * count).split("|")[:count]]


def _glibc_version(text: str) -> tuple[int, int] | None:
    """Parse glibc's (major, minor) version from getconf or ldd output; return None if absent."""
    match = re.search(r"libc.* (\d+)\.(\d+)", text, re.IGNORECASE)
    return None if match is None else (int(match[1]), int(match[2]))


def _lack_of_space(reply: str, needed: int, root: _Root) -> str:
    """Return why a host's directory `root` cannot hold `needed` more bytes, or "" if it can.

    `reply` is the host's report of the type and free space of that file system.
    """
    *numbers, kind, is_shared = _fields(reply, 5)
    if not all(map(str.isdecimal, numbers)):
        return "its free space is unknown"
    if kind in ("tmpfs", "ramfs") and not root.may_be_memory:
        return f"a {kind}, which would take memory from TiKV"
    block, free_blocks, blocks = map(int, numbers)
    tikv_reserve = max(_TIKV_RESERVE, int(block * blocks * _TIKV_RESERVE_SHARE))
    reserve = tikv_reserve if is_shared else _RESERVE
    if block * free_blocks >= needed + reserve:
        return ""
    return (
        f"{mebibytes(block * free_blocks)} free, but bkctl needs {mebibytes(needed)} and leaves "
        f"{mebibytes(reserve)} free{' for TiKV' if is_shared else ''}"
    )


def _measure(file: SingleFile) -> _Content:
    digest, size = hashlib.sha256(), 0
    for piece in _read(file):
        digest.update(piece)
        size += len(piece)
    return _Content(size, digest.hexdigest())


def _pieces(file: SingleFile, size: int) -> Iterator[bytes]:
    """Yield the file's content; raise UsageError if it no longer has `size` bytes."""
    for piece in _read(file):
        size -= len(piece)
        if size < 0:
            break
        yield piece
    if size:
        raise UsageError(f"{file.path} changed while it was copied; run the command again")


def _read(file: SingleFile) -> Iterator[bytes]:
    try:
        with file.path.open("rb") as stream:
            while piece := stream.read(_PIECE_BYTES):
                yield piece
    except OSError as e:
        raise UsageError(f"cannot read {file.path}: {os_error_reason(e)}") from None


def search_directories() -> list[Path]:
    """Return the directories to search, in order, for bkctl executables to copy to the hosts.

    The first is that of the running program. The working directory is not among them, because
    what is found runs on every host.
    """
    running = running_single_file()
    own = Path(sys.executable).parent if running is None else running.path.parent
    usual = (INSTALL_DIR, "/usr/local/bin", "~/.local/bin")
    return list(dict.fromkeys([own, *(Path(os.path.expanduser(each)) for each in usual)]))


def find_single_files() -> dict[str, SingleFile]:
    """Return the single-file bkctl executables on this machine, by CPU architecture.

    The candidates are the running executable, and files whose names start with "bkctl". A file that
    another user could have put there is ignored.
    """
    running = running_single_file()
    found = {} if running is None else {running.machine: running}
    owners = {os.stat(sys.executable if running is None else running.path).st_uid}
    for directory in search_directories():
        with contextlib.suppress(OSError):  # a directory that cannot be listed
            for path in sorted(directory.glob("bkctl*")):
                file = _read_trusted(path, owners)
                if file is not None and file.version == __version__:
                    found.setdefault(file.machine, file)
    return found


def _read_trusted(path: Path, owners: set[int]) -> SingleFile | None:
    try:
        return read_single_file(path) if stat.S_ISREG(check_found(path, owners).st_mode) else None
    except (OSError, UsageError):
        return None
