"""Store objects as files under a local directory.

    root/
      <folder>/<object>              the object's bytes, nothing else
      <folder>/.bkctl-tmp-<random>   being written; remains only if the process is killed
      <backup>/.bkctl-staging/       private: files that save_file will rename into place

Every path is opened one component at a time without following symbolic links. No name or link under
the root can therefore lead outside it, even if the link is created during a call. The exception is
a link to a backup that was moved; see `bkctl.process.files.moved_folders`.

Files are named in UTF-8 in every locale. Directories have the names that the user typed.
"""

from __future__ import annotations

import errno
import os
import re
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from bkctl.errors import ReadError, StorageError
from bkctl.process import progress
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.moved_folders import DanglingLinkError, is_moved, open_moved
from bkctl.process.files.ownership import UntrustedError, resolve_links
from bkctl.process.files.page_cache import drop_synced
from bkctl.process.files.reads import DISK_ERRNOS, IO_ERRNOS, is_symlink, retried, retried_pread
from bkctl.process.files.sync import fsync_directory
from bkctl.process.files.trees import remove_reserved
from bkctl.process.host.temp_space import work_dir_of
from bkctl.process.shortage import DENIED_ERRNOS, SHORTAGE_ERRNOS
from bkctl.storage.base import (
    STAGING_FOLDER,
    DeniedError,
    MissingTargetError,
    NoSpaceError,
    NotFoundError,
    ObjectInfo,
    RandomReader,
    Storage,
    UnavailableError,
    UnreadableFileError,
    already_exists,
    changed,
    check_name,
    check_size,
    failure,
    folder_parts,
    is_temporary,
    is_valid_name,
    map_concurrently,
    not_found,
)
from bkctl.storage.durable import (
    OPEN_DIRECTORY,
    OPEN_FILE,
    FolderMaker,
    create_empty,
    locked_content,
    make_directories,
    move_into,
    open_child,
    remove_files,
    removed_on_failure,
    rename,
    write_temporary,
)

_NO_HARD_LINKS = frozenset(
    {errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK}
)

# The locks, records of checks, pins and tags. They hold no user data, and all runs must read them.
_SHARED_NAME = re.compile(r"bkctl\.lock|\.bkctl-(locks|checks)(/.*)?|[^/]+/tags\.json")

_OPENING, _READING = "cannot be opened", "cannot be read"
_LOOKING_UP, _LISTING = "cannot be looked up", "cannot be listed"

# It belongs to a file system, which can be mounted at any depth, and only root may look into it.
_LOST_AND_FOUND = "lost+found"

_BACKUP_FILES = "backupmeta", "backup.lock"

_DAY = 86400.0
_TRIES = 10
_CHECKS = {
    errno.ENOSPC: "free disk space or use another storage location",
    errno.EDQUOT: "raise the quota, free disk space or use another storage location",
    errno.EACCES: "check the owner and permissions of the directory",
    errno.EPERM: "check the owner, permissions and attributes of the directory",
    errno.EROFS: "mount the file system writable or use another storage location",
    errno.ENOTDIR: "a path component is a file or a symbolic link, not a directory; move it away",
    errno.ELOOP: "symbolic links are not followed in the storage; replace the link with its target",
    errno.EISDIR: "a directory has the object's name; move it away so that the file can be stored",
    errno.ENAMETOOLONG: "the name is too long for the file system; use a shorter name or path",
    errno.EMFILE: "raise the limit of open files (ulimit -n)",
    errno.EIO: "the disk failed; see the kernel log",
    errno.ESTALE: "the network file system is no longer available; mount it again",
}


class LocalStorage(Storage):
    """Storage in the local directory `root`, which the first write creates if necessary."""

    def __init__(self, root: Path) -> None:
        self._root = Path(os.path.abspath(root))
        self._maker = FolderMaker()
        self._has_checked_links = False

    def __repr__(self) -> str:
        return f"LocalStorage({self.url!r})"

    @property
    def url(self) -> str:
        """The storage URL: `local://` followed by the absolute path of the storage's directory."""
        return f"local://{self._root}"

    def stat(self, name: str) -> ObjectInfo | None:
        folder, leaf = _split(name)
        with self._reporting(_LOOKING_UP, name):
            try:
                with self._folder(folder) as fd:
                    status = retried(os.stat, leaf, dir_fd=fd, follow_symlinks=False)
            except FileNotFoundError:
                return None
        return _info(name, status) if stat.S_ISREG(status.st_mode) else None

    def list(self, prefix: str = "", after: str = "") -> Iterator[ObjectInfo]:
        """Yield the files under the directory `prefix`, sorted by name, after scanning them all."""
        folder = folder_parts(prefix)
        with self._reporting(_LISTING, prefix):
            # Sort by full name: "a-b/x" comes before "a/x", which a directory walk would not
            # produce.
            found = retried(lambda: sorted(self._walk(folder), key=lambda info: info.name))
        yield from (info for info in found if info.name > after)

    def _walk(self, top: tuple[str, ...]) -> Iterator[ObjectInfo]:
        # os.fwalk would end a directory silently at some errors.
        left = [top]
        while left:
            folder = left.pop()
            try:
                folders, files = self._entries(folder)
            except FileNotFoundError:
                if not folder:
                    raise
                continue
            left += filter(_is_listed, ((*folder, each) for each in folders))
            yield from files

    def _entries(self, folder: tuple[str, ...]) -> tuple[Sequence[str], Sequence[ObjectInfo]]:
        """Return the names of a directory's subdirectories, and its objects."""
        folders, files = [], []
        with self._folder(folder) as fd, os.scandir(fd) as entries:
            for entry in entries:
                progress.made()
                parts = (*folder, os.fsencode(entry.name).decode(errors="surrogateescape"))
                if entry.is_dir(follow_symlinks=False):
                    folders.append(entry.name)
                elif entry.is_file(follow_symlinks=False) and _is_listed(parts):
                    with suppress(FileNotFoundError):
                        files.append(_info("/".join(parts), entry.stat(follow_symlinks=False)))
        return folders, files

    def _subfolders(self, folder: tuple[str, ...]) -> Sequence[str]:
        with self._folder(folder) as fd, os.scandir(fd) as entries:
            return [
                each.name
                for each in entries
                if each.is_dir(follow_symlinks=False)
                or (not folder and is_moved(self._root, each.name, _BACKUP_FILES))
            ]

    def _names(self, folder: tuple[str, ...]) -> Sequence[str]:
        with self._folder(folder) as fd, os.scandir(fd) as entries:
            return [each.name for each in entries]

    def list_folders(self, prefix: str = "") -> tuple[str, ...]:
        return self._listed(self._subfolders, prefix)

    def list_names(self, prefix: str) -> tuple[str, ...]:
        return self._listed(self._names, prefix)

    def _listed(
        self, read: Callable[[tuple[str, ...]], Sequence[str]], prefix: str
    ) -> tuple[str, ...]:
        folder = folder_parts(prefix)
        with self._reporting(_LISTING, prefix):
            try:
                names = retried(read, folder)
            except FileNotFoundError:
                if not folder:
                    raise
                return ()
        return tuple(sorted(name for name in names if _is_listed((*folder, name))))

    def read(self, name: str, limit: int | None = None) -> bytes:
        with self.open(name) as reader:
            check_size(self.url, name, reader.size, limit)
            return reader.read_at(0, reader.size)

    def open(self, name: str) -> LocalReader:
        folder, leaf = _split(name)
        # A directory that fails says nothing about the file, so its error is one of the lookup.
        with self._reporting(_LOOKING_UP, name):
            try:
                with self._folder(folder) as parent, self._reporting(_OPENING, name):
                    fd = retried(os.open, leaf, OPEN_FILE, dir_fd=parent)
            except (FileNotFoundError, NotFoundError):
                raise not_found(self.url, name) from None
            status = retried(os.fstat, fd)
            if not stat.S_ISREG(status.st_mode):
                close_descriptor(fd)
                raise failure(self.url, name, "is not a regular file", "move it away")
        return LocalReader(self.url, name, fd, status.st_size)

    def write(self, name: str, data: bytes) -> None:
        with self._publishing(name, "cannot be written") as (fd, leaf):
            temporary = write_temporary(fd, data, is_shared=_is_shared(name))
            with removed_on_failure(fd, temporary):
                rename(fd, temporary, leaf)

    def create(self, name: str, data: bytes) -> None:
        """Create an object, or raise AlreadyExistsError if it exists.

        On a file system without hard links, the object is briefly visible as an empty file.
        """
        for _ in range(_TRIES):
            # Another process that deletes a directory's last object may be removing the directory.
            with suppress(NotFoundError):
                self._create(name, data)
                return
        self._create(name, data)

    def _create(self, name: str, data: bytes) -> None:
        with self._publishing(name, "cannot be created") as (fd, leaf):
            temporary = write_temporary(fd, data, is_shared=_is_shared(name))
            with removed_on_failure(fd, temporary):
                try:
                    os.link(temporary, leaf, src_dir_fd=fd, dst_dir_fd=fd, follow_symlinks=False)
                    os.unlink(temporary, dir_fd=fd)
                except FileExistsError:
                    raise already_exists(self.url, name) from None
                except OSError as e:
                    if e.errno not in _NO_HARD_LINKS:
                        raise
                    self._create_without_link(fd, temporary, leaf, name)

    def _create_without_link(self, fd: int, temporary: str, leaf: str, name: str) -> None:
        try:
            create_empty(fd, leaf)
        except FileExistsError:
            raise already_exists(self.url, name) from None
        rename(fd, temporary, leaf)

    def exchange(self, name: str, old: bytes, new: bytes | None) -> None:
        """Replace an object's content `old` with `new`, or delete the object if `new` is None.

        The existing file is locked during the update, so that only one of several concurrent
        callers succeeds.
        """
        folder, leaf = _split(name)
        with self._reporting("cannot be replaced or removed", name):
            try:
                with self._folder(folder) as fd, locked_content(fd, leaf, len(old) + 1) as content:
                    if content != old:
                        raise changed(self.url, name)
                    if new is None:
                        os.unlink(leaf, dir_fd=fd)
                    else:
                        temporary = write_temporary(fd, new, is_shared=_is_shared(name))
                        with removed_on_failure(fd, temporary):
                            rename(fd, temporary, leaf)
                    fsync_directory(fd)
            except FileNotFoundError:
                raise changed(self.url, name) from None
        if new is None:
            self._remove_empty(folder)

    def save_file(self, name: str, path: Path) -> None:
        """Move a file into the storage, or copy and delete it if it is on another file system."""
        with self._publishing(name, f"cannot be saved from {path}") as (fd, leaf):
            self._sync(name, path)
            move_into(fd, leaf, path)

    def save_files(self, folder: str, files: Mapping[str, Path]) -> None:
        """Move files into the storage, syncing them concurrently and the directory only once."""
        names = [f"{folder}/{leaf}" for leaf in files]
        with self._publishing(names[0], f"cannot be saved in {folder}") as (fd, _):
            # The file system can combine concurrent syncs into one write.
            map_concurrently(
                lambda each: self._sync(*each), zip(names, files.values(), strict=True)
            )
            for name, (leaf, path) in zip(names, files.items(), strict=True):
                check_name(name)
                with self._reporting(f"cannot be saved from {path}", name):
                    move_into(fd, _on_disk(leaf), path)

    def _sync(self, name: str, path: Path) -> None:
        """Sync the local file at `path` to disk before it is stored as `name`."""
        with self._reporting(f"cannot be saved from {path}", name):
            source = os.open(path, OPEN_FILE)
            try:
                if not stat.S_ISREG(retried(os.fstat, source).st_mode):
                    raise failure(
                        self.url,
                        name,
                        f"{path} is not a regular file",
                        "only regular files can be stored",
                    )
                os.fsync(source)
                drop_synced(source)
            finally:
                close_descriptor(source)

    def staging_dir(self, backup_name: str) -> Path:
        """Create and return the private directory in which a backup's files are written first.

        The directory is `<root>/<backup_name>/.bkctl-staging`, and only its owner can access it.
        Anything that already has this name is removed first, because bkctl may not have created it.
        """
        check_name(backup_name)
        with (
            self._reporting("cannot be created", f"{backup_name}/{STAGING_FOLDER}"),
            self._folder(backup_name.split("/"), create=True) as fd,
        ):
            remove_reserved(fd, STAGING_FOLDER)
            close_descriptor(self._maker.open_child(fd, STAGING_FOLDER, mode=0o700))
        return self._root / backup_name / STAGING_FOLDER

    def discard_staging(self, backup_name: str) -> None:
        parts = folder_parts(backup_name)
        with self._reporting("its temporary files cannot be removed", backup_name):
            if len(parts) == 1 and is_moved(self._root, parts[0], _BACKUP_FILES):
                return  # They may be those of a run in another repository.
            try:
                with self._folder(parts) as fd:
                    for leaf in os.listdir(fd):
                        progress.made()
                        if not is_temporary(leaf):
                            if parts and leaf != _LOST_AND_FOUND and _is_directory(fd, leaf):
                                self.discard_staging("/".join((*parts, leaf)))
                        elif not parts and not _is_old(fd, leaf):
                            continue
                        elif leaf == STAGING_FOLDER:
                            remove_reserved(fd, leaf)
                        else:
                            os.unlink(leaf, dir_fd=fd)
            except FileNotFoundError:
                return
            self._remove_empty(parts)

    def delete(self, name: str) -> None:
        """Delete an object and any directories that become empty."""
        self.delete_all((name,))

    def delete_all(self, names: Iterable[str]) -> None:
        """Delete objects, syncing each directory only once."""
        by_folder: dict[str, list[str]] = {}
        for name in names:
            check_name(name)
            folder, _, leaf = name.rpartition("/")
            by_folder.setdefault(folder, []).append(leaf)
        for folder, leaves in by_folder.items():
            parts = folder_parts(folder)
            error_name = "/".join((*parts, *leaves)) if len(leaves) == 1 else folder
            with self._reporting("cannot be deleted", error_name), suppress(FileNotFoundError):
                with self._folder(parts) as fd:
                    is_changed = remove_files(fd, [*map(_on_disk, leaves)])
                if is_changed:
                    self._remove_empty(parts)

    def link_target(self, name: str) -> str:
        with self._reporting(_LOOKING_UP, name):
            path = self._root.joinpath(*folder_parts(name)[:1])
            return os.path.realpath(path) if name and is_symlink(path) else ""

    def remove_folder(self, name: str) -> None:
        """Remove the link `name`, but not its target. Empty directories are already gone."""
        if self.link_target(name):
            with self._reporting("cannot be deleted", name), self._folder(()) as fd:
                remove_files(fd, [name])

    def _remove_empty(self, folder: Sequence[str]) -> None:
        while folder:
            *folder, leaf = folder
            try:
                with self._folder(folder) as fd:
                    self._maker.remove_child(fd, leaf)
            except OSError:
                # The directory is not empty or not removable. An extra empty directory is harmless.
                return

    @contextmanager
    def _reporting(self, what: str, name: str) -> Iterator[None]:
        try:
            yield
        except UntrustedError as e:
            raise failure(self.url, "", str(e.strerror), "specify the real path") from None
        except OSError as e:
            error = os_failure(self.url, name, what, e)
            if isinstance(error, DeniedError | MissingTargetError):
                with suppress(OSError):
                    error.modified = (self._root / name.partition("/")[0]).lstat().st_mtime
            raise error from e
        progress.made()

    @contextmanager
    def _publishing(self, name: str, what: str) -> Iterator[tuple[int, str]]:
        """Open the directory of the object `name` for a `with` block that writes the object.

        Yields the directory's file descriptor and the object's file name. The directory is created
        if necessary, and is synced to disk when the block ends.
        """
        folder, leaf = _split(name)
        with self._reporting(what, name), self._folder(folder, create=True) as fd:
            yield fd, leaf
            fsync_directory(fd)

    @contextmanager
    def _folder(self, parts: Sequence[str], create: bool = False) -> Iterator[int]:
        """Open the directory at the path `parts` under the storage root, and yield its descriptor.

        Only a link to a moved backup is followed. A missing directory raises FileNotFoundError
        unless `create` is true.
        """
        if create:
            if not self._has_checked_links:
                resolve_links(self._root)
                self._has_checked_links = True
            make_directories(self._root)
        fd = retried(os.open, self._root, OPEN_DIRECTORY)
        try:
            for depth, part in enumerate(parts):
                try:
                    if create:
                        child = self._maker.open_child(fd, part, is_shared=_is_shared(parts[0]))
                    else:
                        child = open_child(fd, part)
                except NotADirectoryError:
                    if depth or (linked := open_moved(self._root, part, _BACKUP_FILES)) is None:
                        raise
                    child = linked
                close_descriptor(fd)
                fd = child
            yield fd
        finally:
            close_descriptor(fd)


def _split(name: str) -> tuple[list[str], str]:
    """Check an object's name, and return its directories and its file's name on disk."""
    check_name(name)
    *folder, leaf = name.split("/")
    return folder, _on_disk(leaf)


def _on_disk(leaf: str) -> str:
    """Return the text that Python passes to the file system as `leaf` in UTF-8."""
    return os.fsdecode(leaf.encode())


def _is_shared(name: str) -> bool:
    return _SHARED_NAME.fullmatch(name) is not None


def _is_listed(parts: tuple[str, ...]) -> bool:
    return parts[-1] != _LOST_AND_FOUND and is_valid_name("/".join(parts))


def _is_old(folder: int, leaf: str) -> bool:
    # Other runs may be writing in the root, but none takes a day for one small file.
    return os.stat(leaf, dir_fd=folder, follow_symlinks=False).st_mtime < time.time() - _DAY


def _is_directory(folder: int, leaf: str) -> bool:
    return stat.S_ISDIR(os.stat(leaf, dir_fd=folder, follow_symlinks=False).st_mode)


def _info(name: str, status: os.stat_result) -> ObjectInfo:
    is_own = status.st_uid == os.geteuid() and status.st_mode & stat.S_IRUSR
    return ObjectInfo(name, status.st_size, status.st_mtime, may_be_denied=not is_own)


class LocalReader(RandomReader):
    """A reader of byte ranges of one file in a LocalStorage."""

    def __init__(self, url: str, name: str, fd: int, size: int) -> None:
        self._url, self._name, self._fd, self._size = url, name, fd, size

    @property
    def size(self) -> int:
        """The file's length in bytes when it was opened."""
        return self._size

    def read_at(self, offset: int, length: int) -> bytes:
        length = self._available(offset, length)
        pieces = []
        try:
            while length and (piece := retried_pread(self._fd, length, offset)):
                pieces.append(piece)
                offset, length = offset + len(piece), length - len(piece)
        except OSError as e:
            raise os_failure(self._url, self._name, _READING, e) from e
        return b"".join(pieces) if len(pieces) != 1 else pieces[0]

    def close(self) -> None:
        """Close the file."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            close_descriptor(fd)


def _is_backup_data(url: str, name: str) -> bool:
    """Return whether an object is a data file of a repository, and not a temporary one."""
    return name.endswith((".sst", ".log")) and not work_dir_of(Path(url.removeprefix("local://")))


def os_failure(url: str, name: str, what: str, error: OSError) -> StorageError:
    """Convert an OSError into a StorageError that names the object, the cause and a remedy."""
    if isinstance(error, DanglingLinkError):
        remedy = "mount its file system, or remove the link"
        return MissingTargetError(str(failure(url, "", str(error.strerror), remedy)))
    code = error.errno or 0
    check = _CHECKS.get(code, "check the path and the file system")
    storage_error = failure(url, name, f"{what} ({os.strerror(code) if code else error})", check)
    if code in (errno.ENOSPC, errno.EDQUOT):
        return NoSpaceError(str(storage_error))
    if code in DISK_ERRNOS and what in (_OPENING, _READING) and _is_backup_data(url, name):
        return UnreadableFileError(str(storage_error))
    if code in IO_ERRNOS and what in (_OPENING, _READING, _LOOKING_UP, _LISTING):
        return ReadError(str(storage_error))
    if code in DENIED_ERRNOS:
        return DeniedError(str(storage_error), url)
    if code in SHORTAGE_ERRNOS:
        return UnavailableError(str(storage_error))
    return NotFoundError(str(storage_error)) if code == errno.ENOENT else storage_error
