"""Perform durable file operations for LocalStorage, relative to open directories.

The functions take a directory's file descriptor and a name in that directory. They do not follow
symbolic links, and they raise OSError, which the caller turns into a message.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from bkctl.process import progress
from bkctl.process.files.access import FILE_MODE, FOLDER_MODE
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.page_cache import drop_synced
from bkctl.process.files.reads import is_dir, retried, retried_pread
from bkctl.process.files.sync import fsync_directory
from bkctl.storage.base import TEMPORARY_PREFIX, map_concurrently

OPEN_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
# O_NONBLOCK: opening a named pipe must not wait for its other end.
OPEN_FILE = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
OPEN_NEW = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
_NO_LOCKS = frozenset({errno.ENOLCK, errno.ENOSYS, errno.ENOTSUP, errno.EINVAL, errno.EPERM})
_MARKER_POLL_SECONDS = 0.05
_STALE_MARKER_SECONDS = 60.0


def open_child(parent: int, name: str) -> int:
    """Open the subdirectory `name` of the directory `parent`, and return its file descriptor.

    Symbolic links are not followed. Raises FileNotFoundError if the subdirectory does not exist.
    """
    return retried(os.open, name, OPEN_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)


class FolderMaker:
    """A thread-safe helper that creates directories and syncs them to disk.

    It remembers which directories it has synced, so that each is synced only once.
    """

    def __init__(self) -> None:
        self._durable: set[tuple[int, int]] = set()

    def open_child(
        self, parent: int, name: str, mode: int = FOLDER_MODE, *, is_shared: bool = False
    ) -> int:
        """Open the subdirectory `name`, creating it if necessary, and return its file descriptor.

        `parent` is the file descriptor of the containing directory. That directory is synced to
        disk, so that a new subdirectory is not lost if the machine loses power. A new directory
        that `is_shared` gets the owner of its parent.
        """
        was_created = False
        with suppress(FileExistsError):
            os.mkdir(name, mode, dir_fd=parent)
            was_created = True
        child = open_child(parent, name)
        try:
            if was_created and is_shared and not os.listdir(child):
                _inherit_owner(parent, child)
            status = retried(os.fstat, child)
            known = (status.st_dev, status.st_ino)
            # Sync an existing directory too: the process that created it may not have synced it
            # yet.
            if was_created or known not in self._durable:
                fsync_directory(parent)
                self._durable.add(known)
        except BaseException:
            close_descriptor(child)
            raise
        return child

    def remove_child(self, parent: int, name: str) -> None:
        """Remove the empty directory `name`."""
        os.rmdir(name, dir_fd=parent)
        # The next new directory may reuse the inode number.
        self._durable.clear()


def make_directories(path: Path) -> None:
    """Create a directory and its missing parents, and sync their entries to disk."""
    if is_dir(path):
        return
    if path.parent != path:
        make_directories(path.parent)
    with suppress(FileExistsError):
        path.mkdir(FOLDER_MODE)
    fd = os.open(path.parent, OPEN_DIRECTORY)
    try:
        fsync_directory(fd)
    finally:
        close_descriptor(fd)


def create_empty(folder: int, name: str) -> None:
    """Create an empty file; raise FileExistsError if the name exists."""
    close_descriptor(os.open(name, OPEN_NEW, FILE_MODE, dir_fd=folder))


def remove_files(folder: int, names: Sequence[str]) -> bool:
    """Remove files, sync the directory, and return whether any of the files existed."""

    def remove(name: str) -> bool:
        with suppress(FileNotFoundError):
            os.unlink(name, dir_fd=folder)
            progress.made()
            return True
        return False

    # Each unlink may wait for a busy file system's journal, so run them concurrently.
    removed = any(map_concurrently(remove, names) if len(names) > 1 else map(remove, names))
    if removed:
        fsync_directory(folder)
    return removed


def _inherit_owner(folder: int, new: int) -> None:
    """Give a new file the owner and group of its directory, so that root locks no user out."""
    if os.geteuid() == 0 and (status := retried(os.fstat, folder)).st_uid:
        with suppress(OSError):  # A share can refuse this, and then chooses the owner itself.
            os.fchown(new, status.st_uid, status.st_gid)


def write_temporary(folder: int, data: bytes, *, is_shared: bool = False) -> str:
    """Write and sync `data` to a new temporary file, and return the file's name.

    A file that `is_shared` gets the owner of the directory. If it has only zeros, it is sparse.
    """
    temporary = f"{TEMPORARY_PREFIX}{uuid.uuid4().hex}"
    fd = os.open(temporary, OPEN_NEW, FILE_MODE, dir_fd=folder)
    with removed_on_failure(folder, temporary), os.fdopen(fd, "wb") as file:
        if is_shared:
            _inherit_owner(folder, fd)
        if is_shared and not any(data):
            file.truncate(len(data))
        else:
            file.write(data)
        file.flush()
        os.fsync(fd)
        drop_synced(fd)
    return temporary


@contextmanager
def locked_content(folder: int, name: str, limit: int) -> Iterator[bytes]:
    """Lock a file exclusively for a `with` block, and yield its first `limit` bytes.

    Raises FileNotFoundError if the file does not exist.
    """
    with ExitStack() as stack:
        try:
            content = retried_pread(stack.enter_context(_locked_file(folder, name)), limit, 0)
        except OSError as e:
            if e.errno not in _NO_LOCKS:
                raise
            stack.close()
            stack.enter_context(_marker(folder, f"{TEMPORARY_PREFIX}lock-{name}"))
            with os.fdopen(os.open(name, OPEN_FILE, dir_fd=folder), "rb") as file:
                content = file.read(limit)
        yield content


@contextmanager
def _marker(folder: int, name: str) -> Iterator[None]:
    """Hold a lock by creating the empty file `name`, on a file system that has no `flock`.

    The lock is meant for one small write. An existing lock file that stays unchanged for a minute
    is therefore assumed to be from a killed process, and is removed.
    """
    seen, since = 0, time.monotonic()
    while True:
        with suppress(FileExistsError):
            create_empty(folder, name)
            break
        with suppress(FileNotFoundError):
            if (modified := os.lstat(name, dir_fd=folder).st_mtime_ns) != seen:
                seen, since = modified, time.monotonic()
            elif time.monotonic() - since >= _STALE_MARKER_SECONDS:
                os.unlink(name, dir_fd=folder)
            time.sleep(_MARKER_POLL_SECONDS)
    try:
        yield
    finally:
        with suppress(FileNotFoundError):
            os.unlink(name, dir_fd=folder)


@contextmanager
def _locked_file(folder: int, name: str) -> Iterator[int]:
    """Open a file under an exclusive `flock` and yield its descriptor.

    If the file is replaced while the caller waits, the new file is locked instead. Raises
    FileNotFoundError if the file does not exist.
    """
    # NFS locks only files that are open for writing, whereas rclone mount cannot read from these.
    mode = os.O_RDONLY
    while True:
        fd = os.open(name, mode | OPEN_FILE, dir_fd=folder)
        try:
            try:
                fcntl.flock(fd, fcntl.LOCK_EX)
            except OSError:
                if mode == os.O_RDWR:
                    raise
                mode = os.O_RDWR
                continue
            named = os.stat(name, dir_fd=folder, follow_symlinks=False)
            if os.path.samestat(retried(os.fstat, fd), named):
                yield fd
                return
        finally:
            close_descriptor(fd)


def move_into(folder: int, name: str, path: Path) -> None:
    """Move the file at `path` into the directory `folder`, under the name `name`.

    The file must already be synced to disk, and the caller must sync the directory afterwards. A
    file on another file system is copied and then deleted.
    """
    try:
        os.rename(path, name, dst_dir_fd=folder)
    except OSError as e:
        if e.errno != errno.EXDEV:
            raise
        source = os.open(path, OPEN_FILE)
        try:
            copy_into(folder, name, source)
        finally:
            close_descriptor(source)
        os.unlink(path)


def copy_into(folder: int, name: str, source: int) -> None:
    """Copy the open file `source` atomically to `name` in the directory `folder`.

    The copy is synced to disk, so the source can safely be deleted afterwards.
    """
    temporary = f"{TEMPORARY_PREFIX}{uuid.uuid4().hex}"
    fd = os.open(temporary, OPEN_NEW, FILE_MODE, dir_fd=folder)
    with removed_on_failure(folder, temporary):
        with os.fdopen(fd, "wb") as target, os.fdopen(os.dup(source), "rb") as origin:
            shutil.copyfileobj(origin, target, 1 << 20)
            target.flush()
            os.fsync(fd)
        rename(folder, temporary, name)
    fsync_directory(folder)


def rename(folder: int, old: str, new: str) -> None:
    """Rename a file within a directory, replacing any file with the new name."""
    os.rename(old, new, src_dir_fd=folder, dst_dir_fd=folder)


@contextmanager
def removed_on_failure(folder: int, temporary: str) -> Iterator[None]:
    """Remove the temporary file if the `with` block raises."""
    try:
        yield
    except BaseException:
        with suppress(OSError):
            os.unlink(temporary, dir_fd=folder)
        raise
