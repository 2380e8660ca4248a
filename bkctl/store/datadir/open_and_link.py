"""Open the files of a possibly running store and link them into a private directory."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import resource
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.errors import CorruptionError, OpenFileLimitError, SourceError
from bkctl.process.files.closing import close_descriptor
from bkctl.process.files.reads import IO_ERRNOS, exists, retried, retried_pread
from bkctl.process.files.small import open_regular, read_small
from bkctl.process.host.host_errors import read_failure
from bkctl.process.host.open_files import count_open_files, raise_soft_limit
from bkctl.process.shortage import DENIED_ERRNOS, SHORTAGE_ERRNOS
from bkctl.store.format.manifest import MAX_BYTES

if TYPE_CHECKING:
    from bkctl.store.encryption.decrypted import FileKey

_PROC = Path("/proc")
_MAX_CURRENT = 4096
_PIECE = 1 << 20
_UNTESTED_LOCK = IO_ERRNOS | DENIED_ERRNOS | SHORTAGE_ERRNOS
_SPARE_DESCRIPTORS = 256


def current(db_dir: Path) -> bytes:
    """Return the contents of the store's CURRENT file."""
    path = db_dir / "CURRENT"
    with reading(path):
        return read_small(path, _MAX_CURRENT)


@contextlib.contextmanager
def opened_manifest(manifest: Path) -> Iterator[tuple[int, int]]:
    """Open a MANIFEST and yield its file descriptor and current size."""
    with reading(manifest):
        descriptor = open_regular(manifest, MAX_BYTES)
    try:
        yield descriptor, retried(os.fstat, descriptor).st_size
    finally:
        close_descriptor(descriptor)


@contextlib.contextmanager
def reading(path: Path) -> Iterator[None]:
    """Convert an OSError from reading the store file `path` into a bkctl error.

    A missing file raises CorruptionError. Any other OSError raises that of `read_failure`.
    """
    try:
        yield
    except FileNotFoundError:
        raise CorruptionError(
            f"{path}: missing; the store is incomplete without this file"
        ) from None
    except OSError as e:
        raise read_failure(f"{path}:", e) from None


def size_of(path: Path) -> int:
    """Return the file's current size, or -1 if it does not exist."""
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return -1


def manifest_name(content: bytes, db_dir: Path) -> str:
    """Return the MANIFEST file name in `content`, the bytes of the CURRENT file in `db_dir`.

    Raise CorruptionError if the bytes are not a MANIFEST name.
    """
    match = re.fullmatch(rb"(MANIFEST-\d+)\n", content)
    if match is None:
        raise CorruptionError(
            f"{db_dir / 'CURRENT'}: the file is corrupt: it does not name a MANIFEST"
        )
    return match.group(1).decode()


def open_sized(path: Path, size: int | None, listed_by: str) -> int:
    """Open a store file, check that it has `size` bytes if given, and return its file descriptor.

    `listed_by` is a phrase for the error message, such as "the MANIFEST lists this file". Raise
    CorruptionError if the file is missing or has another size, and SourceError if it cannot be
    read.
    """
    try:
        descriptor = open_regular(path)
    except FileNotFoundError:
        raise CorruptionError(
            f"{path}: missing: {listed_by}, but it does not exist, so the store is incomplete"
        ) from None
    except OSError as e:
        raise read_failure(f"{path}:", e) from None
    found = retried(os.fstat, descriptor).st_size
    if size is not None and found != size:
        close_descriptor(descriptor)
        raise CorruptionError(describe_size(path, found, size))
    return descriptor


def describe_size(path: Path | str, found: int, listed: int) -> str:
    """Return the message for a file whose size is not the one in the MANIFEST."""
    return f"{path}: wrong file size: the file is {found} bytes, the MANIFEST says {listed}"


def descriptor_path(descriptor: int) -> Path:
    """Return the path by which other processes can open this one's file, if /proc is mounted."""
    return _PROC / str(os.getpid()) / "fd" / str(descriptor)


def link_open(link: Path, descriptor: int, original: Path) -> None:
    """Create a link at `link` to a store file that this process has open as `descriptor`.

    The link is a symlink into /proc. Without /proc, it is a hard link to the file's path
    `original`.
    """
    target = descriptor_path(descriptor)
    if exists(target):
        link.symlink_to(target)
        return
    try:  # without /proc, use a hard link, which must be on the store's file system
        os.link(original, link)
    except OSError as e:
        if e.errno in (errno.EXDEV, errno.EPERM):
            raise SourceError(
                f"{link.name}: cannot keep the store's file open for reading, because /proc is "
                "not mounted; set --work-dir to a directory on the store's file system"
            ) from None
        raise


def is_open(db_dir: Path) -> bool:
    """Return whether a process holds RocksDB's LOCK file, without taking the lock."""
    return lock_holder(db_dir) is not None


def lock_holder(db_dir: Path) -> int | None:
    """Return the PID that holds RocksDB's LOCK file, 0 if it is not visible here, or None.

    An absent file, or one on a file system without locks, is not locked. Raise the error of
    `read_failure` if the file cannot be tested.
    """
    try:
        with os.fdopen(open_regular(db_dir / "LOCK"), "rb") as lock:
            if sys.platform != "linux":  # Other systems have another layout of the query.
                return 0 if _may_be_locked(lock.fileno()) else None
            query = struct.pack("hhqqi4x", fcntl.F_RDLCK, os.SEEK_SET, 0, 0, 0)
            answer = retried(lambda: fcntl.fcntl(lock, fcntl.F_GETLK, query))
    except OSError as e:
        if e.errno not in _UNTESTED_LOCK:
            return None
        subject = f"{db_dir / 'LOCK'}: this file, which shows whether TiKV is running,"
        raise read_failure(subject, e) from None
    kind, *_, pid = struct.unpack("hhqqi4x", answer)
    return None if kind == fcntl.F_UNLCK else max(0, int(pid))


def _may_be_locked(descriptor: int) -> bool:
    try:
        os.lockf(descriptor, os.F_TEST, 0)
    except (BlockingIOError, PermissionError):
        return True
    return False


def read_file_chunks(descriptor: int, size: int, key: FileKey | None = None) -> Iterator[bytes]:
    """Yield the first `size` bytes of an open file in chunks.

    If `key` is given, an encrypted file is decrypted with it, and a plaintext file is encrypted.
    """
    context = None if key is None else key.cipher.at(key.iv, 0)
    offset = 0
    while offset < size and (
        piece := retried_pread(descriptor, min(_PIECE, size - offset), offset)
    ):
        offset += len(piece)
        yield piece if context is None else context.update(piece)


def allow_descriptors(count: int, source: Path, kind_of_files: str) -> None:
    """Make sure that this process can open `count` files in addition to those that are open.

    Raise OpenFileLimitError if the hard limit is too low. The error names the store `source` and
    uses `kind_of_files` to describe the files, for example "blob files".
    """
    needed = count_open_files() + count + _SPARE_DESCRIPTORS
    raise_soft_limit(needed)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < needed:
        raise OpenFileLimitError(
            f"{source}: {count} {kind_of_files} must be kept open, but the limit on open files is "
            f"{soft if hard == resource.RLIM_INFINITY else hard}; raise the limit to at least "
            f"{needed} (ulimit -n, or LimitNOFILE for systemd) and try again"
        )
