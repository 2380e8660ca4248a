"""Saves finished files beside the scan: completing, syncing and sending go on in other threads.

Storage latency does not stop a scan until `MAX_IN_FLIGHT` files wait; then `save` blocks until one
is through, so that neither memory nor the staging directory fills up.

Small files are completed at once, which takes less than to have a thread do it, and wait for each
other: what it takes to save and record them is shared by all that a call of `finish_ranges` ends.

Files may have to be encrypted while they wait, though they are not to be where they are stored:
those of a store that is encrypted at rest. Such a file is decrypted in memory when its turn comes.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from msgspec import Struct, structs

from bkctl.errors import BkctlError
from bkctl.process import heartbeat
from bkctl.process.threads import Threads
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.sst.write.writer import FinishedSst
from bkctl.storage.base import Storage
from bkctl.storage.limit import TokenBucket

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

THREADS = 2
MAX_IN_FLIGHT = 4
SMALL_BYTES = 64 << 10

_T = TypeVar("_T")


class Saved(Struct, frozen=True):
    """Files that are stored, and the seconds that completing and storing them took in all."""

    files: tuple[BackupFile, ...]
    seconds: float


PendingFile = Future[Saved]
Outcome = Saved | BkctlError | OSError | MemoryError
"""What came of a range: its files, or why there are none."""
PendingRanges = Future[list[Outcome]]
Recorder = Callable[[Sequence[tuple[int, tuple[BackupFile, ...]]]], None]
"""Is given the files of ranges that are whole, each range by its place."""


class _Kept(Struct, frozen=True):
    """A small file that is complete, and waits for others."""

    pending: PendingFile
    saved: Saved
    path: Path


class UnfinishedFile(Protocol):
    """A file that is being written; see SstWriter."""

    @property
    def plain_bytes(self) -> int:
        """What its records add up to so far."""

    def finish(self, *, sync: bool) -> FinishedSst:
        """Complete the file, and with `sync` put it on stable storage."""

    def abandon(self) -> None:
        """Remove it."""


class Saver:
    """Hands finished files to a storage, under `folder`."""

    def __init__(
        self,
        storage: Storage,
        folder: str,
        bucket: TokenBucket | None = None,
        staging_cipher: Cipher | None = None,
    ) -> None:
        """`bucket` limits the rate of files whose saving is a move: they pay as they are made.

        With a `staging_cipher`, files come encrypted with it, and are saved plain.
        """
        self._storage, self._staging_cipher = storage, staging_cipher
        self._folder = folder
        self._bucket = bucket
        self._threads = Threads(THREADS, thread_name_prefix="saver")
        self._kept: list[_Kept] = []
        self._in_flight = threading.BoundedSemaphore(MAX_IN_FLIGHT)

    @property
    def grown(self) -> Callable[[int], None] | None:
        """What makers of files tell of the bytes they write."""
        return None if self._bucket is None else self._bucket.take

    def save(
        self, sst: UnfinishedFile, describe: Callable[[FinishedSst], BackupFile]
    ) -> PendingFile:
        """Complete and save a file, which is the saver's from here on.

        A small one waits for `finish_ranges`; errors of completing it are raised here. The result
        raises StorageError where saving failed; the local file is gone either way.
        """
        if self._staging_cipher is None and sst.plain_bytes < SMALL_BYTES:
            return self._keep(sst, describe)
        return self._submit(self._save, sst, describe)

    def _submit(self, call: Callable[..., _T], *arguments: Any) -> Future[_T]:
        while not self._in_flight.acquire(timeout=heartbeat.BEAT_SECONDS):
            heartbeat.beat()
        pending = self._threads.submit(call, *arguments)
        pending.add_done_callback(lambda _: self._in_flight.release())
        return pending

    def _keep(
        self, sst: UnfinishedFile, describe: Callable[[FinishedSst], BackupFile]
    ) -> PendingFile:
        begun = time.monotonic()
        try:
            finished = sst.finish(sync=False)
            file = describe(finished)
        except BaseException:
            sst.abandon()
            raise
        saved = Saved((file,), time.monotonic() - begun)
        kept = _Kept(PendingFile(), saved, finished.path)
        self._kept.append(kept)
        return kept.pending

    def _save(self, sst: UnfinishedFile, describe: Callable[[FinishedSst], BackupFile]) -> Saved:
        begun = time.monotonic()
        try:
            # A storage that keeps the file syncs it; one that sends it away needs no such wait.
            finished = sst.finish(sync=False)
            file = describe(finished)
            if self._staging_cipher is not None and not self._storage.discards:
                file = self._save_decrypted(file, finished, self._staging_cipher)
            else:
                self._storage.save_files(self._folder, {file.name: finished.path})
        except BaseException:
            sst.abandon()
            raise
        return Saved((file,), time.monotonic() - begun)

    def _save_decrypted(
        self, file: BackupFile, staged: FinishedSst, staging_cipher: Cipher
    ) -> BackupFile:
        """Save what a file holds that is encrypted with `staging_cipher`; describe that."""
        from bkctl.backup.worker.decrypted_file import DecryptedBackupFile

        with DecryptedBackupFile(staged, staging_cipher) as plain:
            self._storage.save_files(self._folder, {file.name: plain.path})
            staged.path.unlink()
            return structs.replace(file, sha256=plain.sha256, cipher_iv=b"")

    def finish_ranges(
        self,
        ranges: Sequence[Sequence[PendingFile]],
        record: Recorder,
    ) -> PendingRanges:
        """Wait for the files of ranges beside the scan, then let `record` write them down."""
        kept, self._kept = self._kept, []
        # Files are taken from the queue in order, so this one never waits for one behind it.
        return self._submit(self._finish_ranges, kept, ranges, record)

    def _finish_ranges(
        self,
        kept: list[_Kept],
        ranges: Sequence[Sequence[PendingFile]],
        record: Recorder,
    ) -> list[Outcome]:
        if kept:
            self._save_kept(kept)
        outcomes = [_outcome(files) for files in ranges]
        record([(i, each.files) for i, each in enumerate(outcomes) if isinstance(each, Saved)])
        return outcomes

    def _save_kept(self, kept: list[_Kept]) -> None:
        """Save small files together: all of them, or each has the error."""
        begun = time.monotonic()
        paths = {file.name: each.path for each in kept for file in each.saved.files}
        try:
            self._storage.save_files(self._folder, paths)
        except (BkctlError, OSError, MemoryError) as e:
            for each in kept:
                each.path.unlink(missing_ok=True)
                each.pending.set_exception(e)
            return
        share = (time.monotonic() - begun) / len(kept)
        for each in kept:
            each.pending.set_result(Saved(each.saved.files, each.saved.seconds + share))

    def discard(self, files: Sequence[PendingFile]) -> None:
        """Remove files, or do not save them, as their range is done anew: none is left then."""
        for pending in files:
            kept = next((each for each in self._kept if each.pending is pending), None)
            if kept is not None:
                self._kept.remove(kept)
                kept.path.unlink(missing_ok=True)
                continue
            with suppress(BkctlError, OSError, MemoryError):  # not saved, or one that no one names
                for file in heartbeat.result_of(pending).files:
                    self._storage.delete(f"{self._folder}/{file.name}")

    def close(self) -> None:
        """Wait for what is under way and end the threads."""
        with heartbeat.waiting():
            self._threads.shutdown(wait=True, cancel_futures=True)
        if self._bucket is not None:
            self._bucket.close()


def _outcome(files: Sequence[PendingFile]) -> Outcome:
    """What came of a range, once all its files are through."""
    try:
        each = [file.result() for file in files]
    except (BkctlError, OSError, MemoryError) as e:
        return e
    found = tuple(file for one in each for file in one.files)
    return Saved(found, sum(one.seconds for one in each))
