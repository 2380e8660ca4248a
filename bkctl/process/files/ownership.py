"""Keep other users of this machine from choosing what bkctl reads or writes.

bkctl trusts root, its own user, and the user who ran `sudo`. A file that it finds by itself must be
writable only by them. It follows another user's symbolic link only to what that user owns.
"""

from __future__ import annotations

import errno
import os
import pwd
import stat
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.reads import retried

_MAX_LINKS = 40
# Only the kernel can follow its links, such as the one behind /dev/stderr.
_PROC = Path("/proc")
_OPEN_FOLDER = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY


class UntrustedError(PermissionError):
    """Another user controls a path; `strerror` says how."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(errno.EACCES, what, str(path))


def check_found(path: Path, owners: Collection[int] = ()) -> os.stat_result:
    """Return a file's status, or raise UntrustedError if another user can have written the file.

    `owners` are further trusted users.
    """
    trusted = {*_trusted_users(), *owners}
    status = retried(os.stat, _resolve(path, trusted, iter(range(_MAX_LINKS))))
    if status.st_uid not in trusted:
        raise UntrustedError(path, f"it belongs to another user (ID {status.st_uid})")
    is_shared = status.st_mode & stat.S_IWGRP and status.st_gid not in _groups_of(status.st_uid)
    if is_shared or status.st_mode & stat.S_IWOTH:
        raise UntrustedError(path, "other users may write to it")
    return status


def resolve_links(path: Path) -> Path:
    """Return `path` without symbolic links, or raise UntrustedError. It need not exist."""
    return _resolve(path, _trusted_users(), iter(range(_MAX_LINKS)))


@contextmanager
def opened_parent(resolved: Path) -> Iterator[int]:
    """Open the directory of a result of `resolve_links`, without following any newer link."""
    with ExitStack() as opened:
        folder = None
        for part in resolved.parent.parts or (".",):
            folder = retried(os.open, part, _OPEN_FOLDER | _no_follow(resolved), dir_fd=folder)
            opened.callback(close_descriptor, folder)
        assert folder is not None
        yield folder


def open_output(path: Path | str, flags: int) -> int:
    """Open a file for writing like `os.open`, but through trusted links only."""
    resolved = resolve_links(Path(path))
    with opened_parent(resolved) as folder:
        return os.open(resolved.name, flags | _no_follow(resolved), 0o600, dir_fd=folder)


def is_world_readable(path: Path) -> bool:
    """Return whether `path` is a regular file whose mode lets every user read it."""
    with suppress(OSError):  # Reading the file reports the error.
        mode = path.stat().st_mode
        return stat.S_ISREG(mode) and bool(mode & stat.S_IROTH)
    return False


def _no_follow(resolved: Path) -> int:
    return 0 if resolved.is_relative_to(_PROC) else os.O_NOFOLLOW


def _resolve(path: Path, trusted: Collection[int], links: Iterator[int]) -> Path:
    real = Path()  # A relative path stays so, as the working directory's parents may be closed.
    for part in path.parts:
        real = Path(os.path.normpath(real / part))
        status = _status(real)
        if status is None or not stat.S_ISLNK(status.st_mode) or real.is_relative_to(_PROC):
            continue
        if next(links, None) is None:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
        link, real = real, _resolve(real.parent / os.readlink(real), trusted, links)
        nearest = next(filter(None, map(_status, (real, *real.parents))))
        is_own = nearest.st_uid == status.st_uid and not real.is_relative_to(_PROC)
        if not (is_own or status.st_uid in trusted):
            raise UntrustedError(
                path,
                f"{link} is a link of another user (ID {status.st_uid}), who does not own its "
                "target",
            )
    return real


def _status(path: Path) -> os.stat_result | None:
    with suppress(FileNotFoundError, NotADirectoryError):
        return retried(os.lstat, path)
    return None


def _trusted_users() -> set[int]:
    return {0, os.geteuid(), _id_in("SUDO_UID")}


def _groups_of(owner: int) -> set[int]:
    """Return the groups that a trusted user's own files get, which umask 002 makes writable."""
    groups = {0, owner, os.getegid(), *os.getgroups(), _id_in("SUDO_GID")}
    with suppress(KeyError):
        user = pwd.getpwuid(owner)
        groups.update(os.getgrouplist(user.pw_name, user.pw_gid))
    return groups


def _id_in(variable: str) -> int:
    text = os.environ.get(variable, "")
    return int(text) if text.isdecimal() else 0
