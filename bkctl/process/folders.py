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
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.reads import IO_ERRNOS
from bkctl.process.files.trees import OwnedFolder, not_owned, opened_folder
from bkctl.process.host.host_errors import read_failure, unusable_work_dir
from bkctl.process.host.temp_space import OWNER, ran_out_of_space, work_dir_of
from bkctl.process.shortage import (
    DENIED_ERRNOS,
    SHORTAGE_ERRNOS,
    SPACE_ERRNOS,
    os_error_reason,
    write_error_advice,
)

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

    It is a ShortageError, unless the error names the file of a store that was being copied.
    """
    if error.errno in SPACE_ERRNOS:
        return ran_out_of_space(place, error)
    named = error.filename2 or error.filename
    path = Path(named) if isinstance(named, str) else place
    is_foreign = not (path.absolute().is_relative_to(place.absolute()) or work_dir_of(path))
    if error.errno in DENIED_ERRNOS | IO_ERRNOS and is_foreign:
        return read_failure(f"{path}:", error)
    message = f"cannot create temporary files in {path}: {os_error_reason(error)}"
    if error.errno in SHORTAGE_ERRNOS:
        return ShortageError(message)
    return TempSpaceError(
        f"{message}. Set --work-dir or TMPDIR to a writable directory with free space"
    )


def write_failure(path: Path, what: str, error: OSError) -> BkctlError:
    """Return the error for a file that cannot be written, and that may be a temporary file.

    `what` says what failed, such as "cannot write the SST file".
    """
    if error.errno in SPACE_ERRNOS and work_dir_of(path) is not None:
        return ran_out_of_space(path, error)
    if error.errno in IO_ERRNOS and work_dir_of(path) is not None:
        return unusable_work_dir(path, error)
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
            self._folder, self._owner = left or _create(base, prefix)
            self.path = self._folder.path

    def __enter__(self) -> Path:
        return self.path

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Remove the directory; calling this again has no effect."""
        if self._owner < 0:
            return
        _remove(self._folder)
        self._release()

    def leave(self) -> None:
        """Clean up like `close`, but leave the subdirectory `kept` for the next bkctl run to reuse.

        `kept` is the constructor's argument. If that subdirectory has no files, the whole temporary
        directory is removed.
        """
        if self._owner < 0:
            return
        is_kept = True
        with contextlib.suppress(OSError):
            is_kept = _clear_except(self._folder, self._kept)
        if is_kept:
            self._release()
        else:
            self.close()

    def _release(self) -> None:
        owner, self._owner = self._owner, -1
        self._folder.close()
        close_descriptor(owner)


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
    with contextlib.suppress(OSError):
        for name in os.listdir(base):
            if match := ours.fullmatch(name):
                with contextlib.suppress(OSError):
                    _remove_leftover(base / name, is_unnamed=bool(match[1]))


def _reuse_leftover(base: Path, prefix: str, kept: str) -> tuple[OwnedFolder, int] | None:
    """Find and take over a temporary directory that an earlier bkctl run left in `base`.

    Its name must start with `prefix`, and its subdirectory `kept` must contain files. It is
    renamed, so that a leftover subprocess of the earlier run cannot write to it.

    Return the directory and the descriptor of its lock file, or None if none was found.
    """
    ours = re.compile(rf"{re.escape(prefix)}{_RANDOM}")
    names: list[str] = []
    with contextlib.suppress(OSError):
        names = sorted(filter(ours.fullmatch, os.listdir(base)))
    for name in names:
        # An error means that it is in use by a running process, or was not created by bkctl.
        with contextlib.suppress(OSError), contextlib.ExitStack() as opened:
            folder = opened.enter_context(OwnedFolder(base / name))
            owner = _take_over(folder, opened)
            folder.rename(f"{prefix}{os.urandom(4).hex()}")
            if _clear_except(folder, kept):
                opened.pop_all()
                return folder, owner
    return None


def _clear_except(folder: OwnedFolder, kept: str) -> bool:
    """Empty the open directory `folder`, except for its lock file and the subdirectory `kept`.

    Return True if it was emptied.

    If that subdirectory is empty or missing, delete nothing and return False.
    """
    try:
        with opened_folder(kept, folder.descriptor) as inner:
            if not os.listdir(inner):
                return False
    except OSError:
        return False
    folder.empty(OWNER, kept)
    return True


def _remove_leftover(path: Path, *, is_unnamed: bool) -> None:
    with OwnedFolder(path) as folder, contextlib.ExitStack() as opened:
        if is_unnamed and folder.status.st_mtime >= time.time() - _HOUR:
            return
        try:
            _take_over(folder, opened)
        except FileNotFoundError:
            # This succeeds only if it is empty: its creation or its removal was interrupted.
            os.rmdir(path)
        else:
            _remove(folder)


def _remove(folder: OwnedFolder) -> None:
    """Remove a temporary directory and its contents, ignoring errors.

    The lock file `owner` is removed last, so that a later run can finish an interrupted removal.
    """
    with contextlib.suppress(OSError):
        folder.empty(OWNER)
        folder.remove()


def _create(base: Path, prefix: str) -> tuple[OwnedFolder, int]:
    """Create a temporary directory, and return it with the descriptor of its lock file."""
    with contextlib.ExitStack() as opened:
        unnamed = base / Path(tempfile.mkdtemp(prefix=f".{prefix}", dir=base)).name
        folder = opened.enter_context(OwnedFolder(unnamed))
        opened.callback(_remove, folder)
        owner = _lock_owner_file(folder, opened, os.O_CREAT)
        folder.rename(unnamed.name.removeprefix("."))
        opened.pop_all()
    return folder, owner


def _take_over(folder: OwnedFolder, opened: contextlib.ExitStack) -> int:
    """Lock a leftover's owner file; raise OSError unless `folder` is a leftover of this user."""
    if folder.status.st_uid != os.geteuid():
        raise not_owned(folder.path)
    return _lock_owner_file(folder, opened)


def _lock_owner_file(folder: OwnedFolder, opened: contextlib.ExitStack, flags: int = 0) -> int:
    """Lock the file `owner`, and return its descriptor, which `opened` closes."""
    with _naming(folder.path / OWNER):
        owner = os.open(OWNER, _OPEN_OWNER | flags, 0o600, dir_fd=folder.descriptor)
    opened.callback(close_descriptor, owner)
    if not stat.S_ISREG(os.fstat(owner).st_mode):
        raise not_owned(folder.path)
    fcntl.flock(owner, fcntl.LOCK_EX | fcntl.LOCK_NB)
    return owner


def remove_temporary(path: Path) -> None:
    """Recursively remove `path` if it exists; raise OSError unless it is in a `PrivateFolder`."""
    parent = Path(os.path.realpath(path.parent))
    if work_dir_of(parent) is None:
        raise not_owned(path)
    with _naming(path), OwnedFolder(parent) as folder:
        folder.remove_entries(path.name)


@contextlib.contextmanager
def _naming(path: Path) -> Iterator[None]:
    """Make an OSError in the block name `path`.

    A call on an open directory reports a bare name, which would be taken for a file of a store.
    """
    try:
        yield
    except OSError as e:
        e.filename = str(path)
        raise


def state_directory() -> Path:
    """Return the directory in which bkctl keeps this user's state between runs."""
    home = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path(os.path.abspath(home), "bkctl")
