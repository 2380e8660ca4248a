"""Find the single files of this version on this machine, from which the hosts get bkctl."""

from __future__ import annotations

import contextlib
import os
import stat
import sys
from pathlib import Path

from bkctl import __version__
from bkctl.errors import UsageError
from bkctl.process.single_file import SingleFile, read_single_file, running_single_file
from bkctl.remote.topology.login import INSTALL_DIR


def search_directories() -> list[Path]:
    """Return the directories in which single files are looked for, in order.

    The first is that of the running program. The working directory is not among them, because
    what is found runs on every host.
    """
    running = running_single_file()
    own = Path(sys.executable).parent if running is None else running.path.parent
    usual = (INSTALL_DIR, "/usr/local/bin", "~/.local/bin")
    return list(dict.fromkeys([own, *(Path(os.path.expanduser(each)) for each in usual)]))


def find_single_files() -> dict[str, SingleFile]:
    """Return the files by architecture: the running one, and others whose names start with bkctl.

    A file that another user could have put there is ignored.
    """
    running = running_single_file()
    found = {} if running is None else {running.machine: running}
    owners = {0, os.geteuid(), os.stat(sys.executable if running is None else running.path).st_uid}
    for directory in search_directories():
        with contextlib.suppress(OSError):  # a directory that cannot be listed
            for path in sorted(directory.glob("bkctl*")):
                file = _read_trusted(path, owners)
                if file is not None and file.version == __version__:
                    found.setdefault(file.machine, file)
    return found


def _read_trusted(path: Path, owners: set[int]) -> SingleFile | None:
    try:
        status = path.stat()
        is_trusted = status.st_uid in owners and not status.st_mode & stat.S_IWOTH
        return read_single_file(path) if is_trusted and stat.S_ISREG(status.st_mode) else None
    except (OSError, UsageError):
        return None
