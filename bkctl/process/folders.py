"""Creates private temporary directories that are cleaned up even after a run is killed.

    .PREFIX…/   being created
    PREFIX…/
      owner     locked (flock) while the directory is in use; a free lock marks a leftover

The owner file is created and locked before the directory gets its final name, and is removed last.
Whenever a run is killed, the next run that creates such a directory can therefore identify the
leftovers. If a subdirectory is worth keeping, the next run reuses the directory with only that
subdirectory. Names cannot be trusted where other users can write, so a leftover must be a real
directory owned by this user, and is removed through its descriptor.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import stat
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path

from bkctl.errors import BkctlError, ShortageError, StorageError, TempSpaceError, UsageError
from bkctl.process.files.trees import OPEN_FOLDER, empty_folder, opened_folder, remove_tree
from bkctl.process.host_errors import read_failure
from bkctl.process.shortage import (
    DENIED_ERRNOS,
    SHORTAGE_ERRNOS,
    SPACE_ERRNOS,
    os_error_reason,
    write_error_advice,
)
from bkctl.process.temp_space import OWNER, ran_out_of_space, work_dir_of

# Do not follow a symbolic link, and do not block on a named pipe.
_OPEN_OWNER = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
# The random suffix that tempfile appends to a prefix.
_RANDOM = r"[a-z0-9_]{8}"
# A directory that is still being created after this long is a leftover.
_HOUR = 3600


@contextlib.contextmanager
def temp_file_errors(place: Path) -> Iterator[None]:
    """Convert an OSError in the block to the error of `temp_file_failure`."""
    try:
        yield
    except OSError as e:
        raise temp_file_failure(place, e) from None


def temp_file_failure(place: Path, error: OSError) -> BkctlError:
    """Return the error for a failure to write temporary files at or in `place`.

    It is a ShortageError, except for an I/O error or a denied read of another file, either of which
    may concern the file that was being copied.
    """
    if error.errno in SPACE_ERRNOS:
        return ran_out_of_space(place, error)
    path = Path(error.filename) if isinstance(error.filename, str) else place
    is_foreign = not (path.absolute().is_relative_to(place.absolute()) or work_dir_of(path))
    if error.errno in DENIED_ERRNOS and is_foreign:
        return read_failure(f"{path}:", error)
    message = f"cannot create temporary files in {path}: {os_error_reason(error)}"
    if error.errno in SHORTAGE_ERRNOS:
        return ShortageError(message)
    return (StorageError if error.errno == errno.EIO else TempSpaceError)(
        f"{message}. Set --work-dir or TMPDIR to a writable directory with free space"
    )


def write_failure(path: Path, what: str, error: OSError) -> BkctlError:
    """Return the error for a file that cannot be written, and that may be a temporary file.

    `what` says what failed, such as "cannot write the SST file".
    """
    if error.errno in SPACE_ERRNOS and work_dir_of(path) is not None:
        return ran_out_of_space(path, error)
    is_shortage = error.errno in SHORTAGE_ERRNOS - SPACE_ERRNOS
    return (ShortageError if is_shortage else StorageError)(
        f"{error.filename or path}: {what} ({os_error_reason(error)}){write_error_advice(error)}"
    )


class PrivateFolder:
    """A context manager for a new temporary directory at `path`, which is removed on exit."""

    def __init__(
        self,
        prefix: str,
        base: Path | None = None,
        making: Callable[[Path], AbstractContextManager[None]] = temp_file_errors,
        *,
        kept: str = "",
    ) -> None:
        """Create a temporary directory whose name starts with `prefix`.

        - `base`: the parent directory. It defaults to the system's temporary directory.
        - `making`: the error handler. The directory is created inside `with making(base)`, which by
          default converts OSError to TempSpaceError.
        - `kept`: the name of a subdirectory for files that a later run can reuse; see `leave`.
          If an earlier run left such files, its directory is taken over instead of creating one.
        """
        base = Path(base or tempfile.gettempdir())
        self._kept = kept
        with making(base):
            left = _reuse_leftover(base, prefix, kept) if kept else None
            remove_leftovers(base, prefix)
            if left is not None:
                self.path, self._folder, self._owner = left
                return
            unnamed = Path(tempfile.mkdtemp(prefix=f".{prefix}", dir=base))
            self._folder = os.open(unnamed, OPEN_FOLDER)
            self._owner = _lock_owner_file(self._folder)
            self.path = unnamed.rename(base / unnamed.name.removeprefix("."))

    def __enter__(self) -> Path:
        return self.path

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Remove the directory; calling this again has no effect."""
        if self._folder < 0:
            return
        with contextlib.suppress(OSError), _opened_base(self.path.parent) as base:
            _remove(base, self.path.name, self._folder)
        self._release()

    def leave(self) -> None:
        """Clean up like `close`, but leave the subdirectory `kept` for the next bkctl run to reuse.

        `kept` is the constructor's argument. If that subdirectory has no files, the whole temporary
        directory is removed.
        """
        if self._folder < 0:
            return
        is_kept = True
        with contextlib.suppress(OSError):
            is_kept = _clear_except(self._folder, self._kept)
        if is_kept:
            self._release()
        else:
            self.close()

    def _release(self) -> None:
        os.close(self._folder)
        os.close(self._owner)
        self._folder = self._owner = -1


def refuse_work_dir_in(root: str, base: Path | None) -> None:
    """Raise UsageError if the work directory `base` is inside the backup repository at `root`.

    This keeps plaintext temporary files out of an encrypted repository. `root` is an empty string
    if the repository is not local.
    """
    real = Path(os.path.realpath(base or tempfile.gettempdir()))
    if root and real.is_relative_to(os.path.realpath(root)):
        raise UsageError(
            f"the work directory {real} is inside the repository, so plaintext temporary files "
            "would be stored next to the encrypted backups; specify a --work-dir or TMPDIR "
            "outside the repository"
        )


def remove_leftovers(base: Path, prefix: str) -> None:
    """Remove the temporary directories that killed bkctl processes left behind in `base`.

    Directories that are still in use are kept.
    """
    ours = re.compile(rf"(\.?){re.escape(prefix)}{_RANDOM}")
    with contextlib.suppress(OSError), _opened_base(base) as parent:
        for name in os.listdir(parent):
            if match := ours.fullmatch(name):
                with contextlib.suppress(OSError):
                    _remove_leftover(parent, name, is_unnamed=bool(match[1]))


def _reuse_leftover(base: Path, prefix: str, kept: str) -> tuple[Path, int, int] | None:
    """Find and take over a temporary directory that an earlier bkctl run left in `base`.

    Its name must start with `prefix`, and its subdirectory `kept` must contain files. It is
    renamed, so that a leftover subprocess of the earlier run cannot write to it.

    Return (new path, directory descriptor, lock file descriptor), or None if none was found.
    """
    ours = re.compile(rf"{re.escape(prefix)}{_RANDOM}")
    names: list[str] = []
    with contextlib.suppress(OSError):
        names = sorted(filter(ours.fullmatch, os.listdir(base)))
    for name in names:
        folder = owner = -1
        try:
            folder = os.open(base / name, OPEN_FOLDER)
            owner = os.open(OWNER, _OPEN_OWNER, dir_fd=folder)
            if os.fstat(folder).st_uid == os.geteuid() and stat.S_ISREG(os.fstat(owner).st_mode):
                fcntl.flock(owner, fcntl.LOCK_EX | fcntl.LOCK_NB)
                path = base / f"{prefix}{os.urandom(4).hex()}"
                os.rename(base / name, path)
                if _clear_except(folder, kept):
                    return path, folder, owner
        except OSError:
            pass  # in use by a running process, or not created by bkctl
        for descriptor in (folder, owner):
            if descriptor >= 0:
                os.close(descriptor)
    return None


def _clear_except(folder: int, kept: str) -> bool:
    """Empty the open directory `folder`, except for its lock file and the subdirectory `kept`.

    Return True if it was emptied.

    If that subdirectory is empty or missing, delete nothing and return False.
    """
    try:
        with opened_folder(kept, folder) as inner:
            if not os.listdir(inner):
                return False
    except OSError:
        return False
    for name in os.listdir(folder):
        if name not in (OWNER, kept):
            remove_tree(folder, name)
    return True


def _remove_leftover(parent: int, name: str, *, is_unnamed: bool) -> None:
    with opened_folder(name, parent) as folder:
        status = os.fstat(folder)
        if status.st_uid != os.geteuid():
            return
        if not is_unnamed:
            _remove_unowned(parent, name, folder)
        elif status.st_mtime < time.time() - _HOUR:
            _remove(parent, name, folder)


def _remove_unowned(parent: int, name: str, folder: int) -> None:
    try:
        owner = os.open(OWNER, _OPEN_OWNER, dir_fd=folder)
    except FileNotFoundError:
        # succeeds only if empty: the removal was interrupted at its last step
        os.rmdir(name, dir_fd=parent)
        return
    try:
        if stat.S_ISREG(os.fstat(owner).st_mode):
            fcntl.flock(owner, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _remove(parent, name, folder)
    finally:
        os.close(owner)


def _remove(parent: int, name: str, folder: int) -> None:
    """Remove the open temporary directory `name` and its contents, ignoring errors.

    The lock file `owner` is removed last, so that a later run can finish an interrupted removal.
    """
    with contextlib.suppress(OSError):
        empty_folder(folder, kept=OWNER)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(OWNER, dir_fd=folder)
        os.rmdir(name, dir_fd=parent)


def _lock_owner_file(folder: int) -> int:
    """Create and lock the file `owner`, which marks a temporary directory as in use.

    Other bkctl processes then do not remove the directory as abandoned.

    `folder` is the directory's file descriptor. The lock lasts until the returned descriptor is
    closed.
    """
    owner = os.open(OWNER, _OPEN_OWNER | os.O_CREAT, 0o600, dir_fd=folder)
    fcntl.flock(owner, fcntl.LOCK_EX | fcntl.LOCK_NB)
    return owner


@contextlib.contextmanager
def _opened_base(base: Path) -> Iterator[int]:
    """Open `base`, the parent of bkctl's temporary directories, and yield its file descriptor.

    A symbolic link is followed, since the user may well specify one as the work directory.
    """
    descriptor = os.open(base, OPEN_FOLDER & ~os.O_NOFOLLOW)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def state_directory() -> Path:
    """Return the directory in which bkctl keeps this user's state between runs."""
    home = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path(os.path.abspath(home), "bkctl")
