"""Brings a backup's files to where a new store is made: linked, copied or fetched, and verified.

    linked     a hard link, where backup and target share a file system; it costs nothing
    kept       a hard link to what an earlier restore brought (`maintain.at_hand`)
    fetched    a copy of what lies elsewhere, or may not be linked
    rewritten  the part of a file that lies in the window of keys asked for

The backup's own files are only read. Several files are on their way at a time, each in pieces, so
memory does not grow with files nor with their number.
"""

from __future__ import annotations

import hashlib
import os
import stat
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import CancelledError, CorruptionError, StorageError, UsageError
from bkctl.maintain.check.file import Finding
from bkctl.maintain.fetch.local_files import FilesAtHand
from bkctl.mvcc.check.entry_bounds import EntryBounds
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.process import heartbeat
from bkctl.process.files.access import FILE_MODE, lets_group_read
from bkctl.process.shortage import advice_on, reason_of
from bkctl.process.threads import Threads
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.file_stats import family_of_file
from bkctl.sst.format.file_reader import FileReader
from bkctl.sst.write.range_filter import write_window
from bkctl.storage.base import NotFoundError, RandomReader, Storage

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

_CHUNK = 4 << 20
_MIN_CHUNK = 16 << 10
_QUEUED_PER_JOB = 2


class PlannedFile(Struct, frozen=True):
    """A file to restore into `family`; `object_name` is the storage's name for it.

    `window` is the data keys `[lower, upper)` to take from it, `part` the same as raw user keys,
    None for all of it. `shown_name` (backup and file) is for messages.
    """

    number: int
    shown_name: str
    object_name: str
    file: BackupFile
    family: str
    window: tuple[bytes, bytes] | None = None
    part: KeyRange | None = None

    @property
    def keys(self) -> KeyRange:
        """The raw user keys to take from it."""
        return self.part or self.file.keys


def plan_parts(
    backup_dir: BackupDir, file: BackupFile, wanted: KeySet, number: int, *, is_raw: bool
) -> list[PlannedFile]:
    """What of a file holds `wanted` keys, numbered from `number` on; nothing where it has none."""
    whole = file.keys
    parts: list[PlannedFile] = []
    for keys in wanted.within(whole).ranges:
        window = None
        if keys != whole:
            bounds = EntryBounds(keys.start_key, keys.end_key, 0, MAX_TS, is_raw)
            window = (bounds.lower(), bounds.upper())
        parts.append(
            PlannedFile(
                number + len(parts),
                f"{backup_dir.name}/{file.name}",
                backup_dir.object_name(file.name),
                file,
                family_of_file(file),
                window,
                None if window is None else keys,
            )
        )
    return parts


class How(str, Enum):
    """How a file came."""

    LINKED = "linked"
    KEPT = "kept"
    FETCHED = "fetched"
    REWRITTEN = "rewritten"


class ReadyFile(Struct, frozen=True):
    """A file that is there; `path` is None if it holds nothing to restore, or is damaged."""

    planned: PlannedFile
    how: How
    path: Path | None
    finding: Finding | None = None


class FileFetcher:
    """Fetches files of `storage` into the directory `staging`, unless they are `at_hand`.

    `local_root` is the storage's directory, if it is one; `verify` compares every file's SHA-256.
    Encrypted files come decrypted by `cipher`. Of the storage's files no more bytes a second are
    read than `rate` (None: as many as come), for which `take` is asked.
    """

    def __init__(
        self,
        storage: Storage,
        local_root: Path | None,
        staging: Path,
        *,
        verify: bool,
        cipher: Cipher | None = None,
        at_hand: FilesAtHand | None = None,
        rate: int | None = None,
        take: Callable[[int], None] = lambda nbytes: None,
    ) -> None:
        self._cipher = cipher
        self._at_hand = at_hand
        self._take = take
        # No more at once than is let through in a moment, lest it comes in bursts.
        self._chunk = _CHUNK if rate is None else max(_MIN_CHUNK, min(_CHUNK, rate // 8))
        self._storage = storage
        self._local_root = local_root
        self._plain_folders: dict[str, bool] = {}
        self._staging = staging
        self._verify = verify
        self._stopping = threading.Event()

    def fetch_all(self, files: Sequence[PlannedFile], jobs: int) -> Iterator[ReadyFile]:
        """Fetch files, `jobs` at a time; damage is in the results. Raises StorageError."""
        threads = Threads(jobs, thread_name_prefix="fetch")
        pending: deque[Future[ReadyFile]] = deque()
        try:
            for planned in files:
                if len(pending) >= jobs * _QUEUED_PER_JOB:
                    yield heartbeat.result_of(pending.popleft())
                pending.append(threads.submit(self.fetch, planned))
            while pending:
                yield heartbeat.result_of(pending.popleft())
        finally:
            self._stopping.set()
            with heartbeat.waiting():
                threads.shutdown(wait=True, cancel_futures=True)

    def fetch(self, planned: PlannedFile) -> ReadyFile:
        """Fetch one file, and verify it."""
        path = self._staging / f"{planned.number:08d}.sst"
        try:
            how = self._bring(planned, path)
            if planned.window is None:
                return ReadyFile(planned, how, path)
            part = path.with_suffix(".part")
            with FileReader(path) as reader:
                written = write_window(
                    reader, planned.shown_name, part, *planned.window, self._check_stopping
                )
            path.unlink()
            return ReadyFile(planned, How.REWRITTEN, part if written else None)
        except NotFoundError:
            return self._damaged(planned, "is missing")
        except CorruptionError as e:
            return self._damaged(planned, str(e).removeprefix(f"{planned.shown_name}: "))
        except OSError as e:
            raise StorageError(
                f"{e.filename or path}: cannot be written ({reason_of(e)}){advice_on(e)}"
            ) from None

    def _damaged(self, planned: PlannedFile, what: str) -> ReadyFile:
        (self._staging / f"{planned.number:08d}.sst").unlink(missing_ok=True)
        return ReadyFile(planned, How.FETCHED, None, Finding(planned.shown_name, None, what))

    def _bring(self, planned: PlannedFile, path: Path) -> How:
        """Link or copy a file, and compare its size and hash with what backupmeta says."""
        file = planned.file
        if not file.cipher_iv and self._link(planned.object_name, path):
            _check_size(file, path.stat().st_size)
            if self._verify:
                _check_hash(file, self._hash_file(path, lambda data: data, self._take))
            return How.LINKED
        if self._at_hand is not None and self._take_kept(self._at_hand, file, path):
            return How.KEPT
        with self._storage.open(planned.object_name) as reader:
            _check_size(file, reader.size)
            self._fetch_from(reader, planned, path)
        return How.FETCHED

    def _take_kept(self, at_hand: FilesAtHand, file: BackupFile, path: Path) -> bool:
        """Take what an earlier restore brought, if it is this very file."""
        if at_hand.take(file.sha256, path):
            if self._hash_file(path, self._decrypting(file)) == file.sha256:
                return True
            path.unlink()
            at_hand.forget(file.sha256)
        older = at_hand.older(file.sha256)
        if older is None or not _link_file(older, path):
            return False
        if not self._verify or self._hash_file(path, self._decrypting(file)) == file.sha256:
            return True
        path.unlink()
        return False

    def _fetch_from(self, reader: RandomReader, planned: PlannedFile, path: Path) -> None:
        file = planned.file
        if self._at_hand is None or not file.sha256:
            digest = self._copy(reader, path, file)
            if self._verify:
                _check_hash(file, digest)
            return
        begun = self._at_hand.begin(file.sha256, planned.number)
        is_continued = begun.exists() and begun.stat().st_size > 0
        digest = self._copy(reader, begun, file)
        if is_continued and digest != file.sha256:
            begun.unlink()
            digest = self._copy(reader, begun, file)
        if self._verify and digest != file.sha256:
            begun.unlink()
            _check_hash(file, digest)
        self._at_hand.finish(file.sha256, begun)
        if not self._at_hand.take(file.sha256, path):
            raise StorageError(f"{begun.parent}: {planned.shown_name} was fetched, and is gone")

    def _link(self, object_name: str, path: Path) -> bool:
        """Make `path` a hard link to the object; False where that cannot be, or had better not."""
        if self._local_root is None:
            return False
        folder, _, _ = object_name.rpartition("/")
        return self._is_plain(folder) and _link_file(self._local_root / object_name, path)

    def _is_plain(self, folder: str) -> bool:
        """Whether no symbolic link leads to a folder: through such, the storage refuses to go."""
        if folder not in self._plain_folders:
            root = os.path.realpath(self._local_root or "")
            real = os.path.realpath(os.path.join(root, folder))
            self._plain_folders[folder] = real == os.path.normpath(os.path.join(root, folder))
        return self._plain_folders[folder]

    def _hash_file(
        self,
        path: Path,
        stored: Callable[[bytes], bytes],
        take: Callable[[int], None] = lambda nbytes: None,
    ) -> bytes:
        """The SHA-256 of a file as the storage has it, which `stored` makes of what is here."""
        digest = hashlib.sha256()
        with path.open("rb", buffering=0) as file:
            while data := file.read(self._chunk):
                self._check_stopping()
                take(len(data))
                digest.update(stored(data))
        return digest.digest()

    def _decrypting(self, file: BackupFile) -> Callable[[bytes], bytes]:
        if not file.cipher_iv:
            return lambda data: data
        if self._cipher is None:
            raise UsageError(f"{file.name} is encrypted, and there is no key")
        try:
            return self._cipher.at(file.cipher_iv, 0).update
        except ValueError as e:
            raise CorruptionError(f"is encrypted with {e}, which backupmeta says") from None

    def _copy(self, reader: RandomReader, path: Path, file: BackupFile) -> bytes:
        """Copy what `path` lacks of a file; give the SHA-256 of all of it, as the storage has it.

        Of a file that is copied from its beginning it is not taken where none is verified.
        """
        digest = hashlib.sha256()
        # In counter mode, the same step encrypts and decrypts.
        turn = self._decrypting(file)
        with open(path, "ab+", buffering=0, opener=_private) as target:
            target.seek(0)
            begun = 0
            while data := target.read(_CHUNK):
                self._check_stopping()
                digest.update(turn(data))
                begun += len(data)
            for offset in range(begun, reader.size, self._chunk):
                self._check_stopping()
                self._take(min(self._chunk, reader.size - offset))
                data = reader.read_at(offset, self._chunk)
                if self._verify or begun:
                    digest.update(data)
                _write_all(target.fileno(), turn(data))
        return digest.digest()

    def _check_stopping(self) -> None:
        if self._stopping.is_set():
            raise CancelledError(0)


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, FILE_MODE)


def _check_size(file: BackupFile, size: int) -> None:
    if file.size and size != file.size:
        raise CorruptionError(f"has {size} bytes, backupmeta says {file.size}")


def _check_hash(file: BackupFile, digest: bytes) -> None:
    if file.sha256 and digest != file.sha256:
        raise CorruptionError("its SHA-256 is not the one in backupmeta")


def _link_file(source: Path, path: Path) -> bool:
    """Make `path` a hard link to a regular file; False where that cannot be, or had better not."""
    # RocksDB opens files it takes in for writing (to sync them), so those must be writable.
    if not os.access(source, os.W_OK):
        return False
    # A link has the file's own mode, which is the backup's.
    if lets_group_read() and not source.stat().st_mode & stat.S_IRGRP:
        return False
    try:
        os.link(source, path, follow_symlinks=False)
    except OSError:
        return False
    if stat.S_ISREG(path.lstat().st_mode):
        return True
    path.unlink()
    return False


def _write_all(fd: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]
