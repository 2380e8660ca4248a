"""Finish, sync and upload files in background threads while the scan continues.

Storage latency does not stall the scan until `MAX_IN_FLIGHT` files are pending. Then `save` blocks
until one is done, so that neither memory nor the staging directory fills up.

Small files are finished immediately, which is faster than using a thread, and are saved and
checkpointed together by the next call of `finish_ranges`.

Files of a store that is encrypted at rest are encrypted while staged, even if the backup is not
encrypted. Such a file is decrypted in memory for the upload.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from msgspec import Struct, structs

from bkctl.errors import BkctlError, OutageError
from bkctl.process import heartbeat
from bkctl.process.threads import Threads
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.cache import write_object
from bkctl.sst.write.writer import FinishedSst
from bkctl.storage.base import Storage, UnavailableError
from bkctl.storage.limit import TokenBucket

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

THREADS = 2
MAX_IN_FLIGHT = 4
SMALL_BYTES = 64 << 10


class Saved(Struct, frozen=True):
    """The backup files saved to the storage, and the seconds spent finishing and saving them."""

    files: tuple[BackupFile, ...]
    seconds: float


PendingFile = Future[Saved]
Outcome = Saved | BkctlError | OSError | MemoryError
"""The result of saving a range: its files, or the error."""
PendingRanges = Future[list[Outcome]]
Recorder = Callable[[Sequence[tuple[int, tuple[BackupFile, ...]]]], None]
"""A callback that checkpoints the fully saved ranges, passed as (index, files)."""


class _SmallFile(Struct, frozen=True):
    """A finished small file that is waiting to be saved together with others."""

    pending: PendingFile
    saved: Saved
    path: Path


class UnfinishedFile(Protocol):
    """An interface for an output file that is still being written, such as a backup SST file."""

    @property
    def plain_bytes(self) -> int:
        """The uncompressed size of the records written so far."""

    def finish(self, *, sync: bool) -> FinishedSst:
        """Finish the file and, with `sync`, flush it to stable storage."""

    def abandon(self) -> None:
        """Delete the unfinished file."""


class Saver:
    """An uploader that saves finished files to the directory `folder` of a storage."""

    def __init__(
        self,
        storage: Storage,
        folder: str,
        bucket: TokenBucket | None = None,
        staging_cipher: Cipher | None = None,
    ) -> None:
        """Create the uploader and its threads.

        - `bucket`: a token bucket that limits the write rate, for storages that save a file by
          renaming it rather than by uploading it.
        - `staging_cipher`: if set, local files are encrypted with this cipher, and are decrypted
          when they are saved.
        """
        self.storage, self._staging_cipher = storage, staging_cipher
        self._folder = folder
        self._bucket = bucket
        self._threads = Threads(THREADS, thread_name_prefix="saver")
        self._kept: list[_SmallFile] = []
        self._outage = ""
        self._in_flight = threading.BoundedSemaphore(MAX_IN_FLIGHT)

    @property
    def grown(self) -> Callable[[int], None] | None:
        """The callback to which file writers report the bytes that they write, to be rate-limited.

        It is None if there is no rate limit.
        """
        return None if self._bucket is None else self._bucket.take

    def save(
        self, sst: UnfinishedFile, describe: Callable[[FinishedSst], BackupFile]
    ) -> PendingFile:
        """Finish the SST file `sst` and save it to the storage; return a future for the result.

        The local file is removed whether or not saving succeeds. The future raises StorageError if
        saving fails.

        Small files are held back until `finish_ranges` saves them together, unless a staging cipher
        is set. They are finished during this call, so an error in finishing them is raised
        directly.
        """
        if self._staging_cipher is None and sst.plain_bytes < SMALL_BYTES:
            return self._keep(sst, describe)
        return self._submit(self._save, sst, describe)

    def save_cached(self, name: str, data: bytes) -> PendingFile:
        """Write an object of the repository's cache in the background; a failure is no error."""

        def write() -> Saved:
            started_at = time.monotonic()
            write_object(self.storage, name, data)
            return Saved((), time.monotonic() - started_at)

        return self._submit(write)

    def _submit[T](self, call: Callable[..., T], *arguments: Any) -> Future[T]:
        while not self._in_flight.acquire(timeout=heartbeat.BEAT_SECONDS):
            heartbeat.alive()
        pending = self._threads.submit(call, *arguments)
        pending.add_done_callback(lambda _: self._in_flight.release())
        return pending

    def _keep(
        self, sst: UnfinishedFile, describe: Callable[[FinishedSst], BackupFile]
    ) -> PendingFile:
        started_at = time.monotonic()
        try:
            finished = sst.finish(sync=False)
            file = describe(finished)
        except BaseException:
            sst.abandon()
            raise
        saved = Saved((file,), time.monotonic() - started_at)
        kept = _SmallFile(PendingFile(), saved, finished.path)
        self._kept.append(kept)
        return kept.pending

    def _save(self, sst: UnfinishedFile, describe: Callable[[FinishedSst], BackupFile]) -> Saved:
        started_at = time.monotonic()
        try:
            # A local storage syncs the file itself, and an upload needs no sync.
            finished = sst.finish(sync=False)
            file = describe(finished)
            if self._staging_cipher is not None and not self.storage.discards:
                file = self._save_decrypted(file, finished, self._staging_cipher)
            else:
                self._store({file.name: finished.path})
        except BaseException:
            sst.abandon()
            raise
        return Saved((file,), time.monotonic() - started_at)

    def _store(self, files: Mapping[str, Path]) -> None:
        """Save files, unless an earlier one has used up its retries, which ends the scan."""
        if self._outage:
            raise OutageError(self._outage)
        try:
            self.storage.save_files(self._folder, files)
        except (OutageError, UnavailableError) as e:  # Expired credentials fail every upload too.
            self._outage = str(e)
            raise

    def _save_decrypted(
        self, file: BackupFile, staged: FinishedSst, staging_cipher: Cipher
    ) -> BackupFile:
        """Decrypt and save a staged file, and return its metadata with the plaintext's checksum."""
        from bkctl.storage.decrypted_file import DecryptedBackupFile

        with DecryptedBackupFile(staged, staging_cipher) as plain:
            self._store({file.name: plain.path})
            staged.path.unlink()
            return structs.replace(file, sha256=plain.sha256, cipher_iv=b"")

    def finish_ranges(
        self,
        ranges: Sequence[Sequence[PendingFile]],
        record: Recorder,
    ) -> PendingRanges:
        """Checkpoint several key ranges in the background, once their files are saved.

        `record` writes the checkpoints. Return a future with one result per range: its saved files,
        or the error.
        """
        kept, self._kept = self._kept, []
        # The queue is processed in order, so this task never waits for a later one.
        return self._submit(self._finish_ranges, kept, ranges, record)

    def _finish_ranges(
        self,
        kept: list[_SmallFile],
        ranges: Sequence[Sequence[PendingFile]],
        record: Recorder,
    ) -> list[Outcome]:
        if kept:
            self._save_kept(kept)
        outcomes = [_outcome(files) for files in ranges]
        record([(i, each.files) for i, each in enumerate(outcomes) if isinstance(each, Saved)])
        return outcomes

    def _save_kept(self, kept: list[_SmallFile]) -> None:
        """Save small files in one operation; if it fails, every file's future gets the error."""
        started_at = time.monotonic()
        paths = {file.name: each.path for each in kept for file in each.saved.files}
        try:
            self._store(paths)
        except (BkctlError, OSError, MemoryError) as e:
            for each in kept:
                each.path.unlink(missing_ok=True)
                each.pending.set_exception(e)
            return
        share = (time.monotonic() - started_at) / len(kept)
        for each in kept:
            each.pending.set_result(Saved(each.saved.files, each.saved.seconds + share))

    def discard(self, files: Sequence[PendingFile]) -> None:
        """Delete saved files and drop pending ones, because their range will be backed up again."""
        for pending in files:
            kept = next((each for each in self._kept if each.pending is pending), None)
            if kept is not None:
                self._kept.remove(kept)
                kept.path.unlink(missing_ok=True)
                pending.set_result(Saved((), 0))  # or a second call would wait forever
            with suppress(BkctlError, OSError, MemoryError):  # unsaved, or left unreferenced
                for file in heartbeat.result_of(pending).files:
                    self.storage.delete(f"{self._folder}/{file.name}")

    def close(self) -> None:
        """Wait for the running uploads, cancel the queued ones, and stop the threads."""
        with heartbeat.waiting():
            self._threads.shutdown(wait=True, cancel_futures=True)
        if self._bucket is not None:
            self._bucket.close()


def _outcome(files: Sequence[PendingFile]) -> Outcome:
    """Wait until all files of a key range are saved, and return them as one result.

    If saving a file failed, return the first error instead.
    """
    try:
        each = [file.result() for file in files]
    except (BkctlError, OSError, MemoryError) as e:
        return e
    found = tuple(file for one in each for file in one.files)
    return Saved(found, sum(one.seconds for one in each))
