"""Merge the files that restores left in a log with the logged changes to their tables.

Each job takes the keys of a few files, and writes a part of the temporary backup.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.keys import KeyRange, KeySet, overlapping
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.pitr.log.backup import find_log
from bkctl.pitr.log.ingested import IngestedRows, overlay
from bkctl.pitr.log.part_reader import DamagedLogError
from bkctl.pitr.log.versions import LogVersion
from bkctl.pitr.replay.range_passes import RangePasses
from bkctl.pitr.replay.sst_files import BackupFiles
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.storage.base import Storage
from bkctl.storage.url import StorageSpec, open_storage

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

CHANGES = "changes"
"""The folder beside the temporary backup that has the logged changes to the restored tables."""

_JOB_BYTES, _BATCH_BYTES = 16 << 20, 1 << 20


class Merge(Struct, frozen=True):
    """The `ingested` files and the files of logged `changes` that have the keys `keys`."""

    keys: KeySet
    ingested: IngestedRows
    changes: tuple[BackupFile, ...]

    def versions(
        self, read: Callable[[KeyRange], Iterator[PairBatch]], changes: Storage, keys: KeyRange
    ) -> Iterator[LogVersion]:
        """Yield the newest version of each key in `keys`. `read` yields the ingested pairs."""
        logged = BackupSnapshot(BackupDir(changes, CHANGES), self.changes)
        newer = logged.batches(keys.start_key, keys.end_key, _BATCH_BYTES)
        for batch in overlay(read(keys), newer):
            columns = batch.keys, batch.values, batch.is_deleted, batch.commit_ts
            for key, value, is_deleted, ts in zip(*(e.tolist() for e in columns), strict=True):
                kind = DELETE if is_deleted else PUT
                yield LogVersion(key, ts, ts - 1, kind, None if is_deleted else value)


class _MergeJob(Struct, frozen=True):
    merge: Merge
    number: int
    log: StorageSpec | None
    folder: Path
    end_ts: int
    cipher: Cipher | None

    @property
    def keys(self) -> KeySet:
        return self.merge.keys

    def run(self, check: Callable[[], None]) -> list[BackupFile] | None:
        """Write the files. Return None for damage, which a serial read then judges."""
        assert self.log is not None
        try:
            with open_storage(self.log) as storage:
                log = find_log(storage)
                return self.write(lambda keys: self.merge.ingested.batches(log, keys), check)
        except DamagedLogError:
            return None

    def write(
        self, read: Callable[[KeyRange], Iterator[PairBatch]], check: Callable[[], None]
    ) -> list[BackupFile]:
        prefix = f"ingested_{self.number}_"
        for left in self.folder.glob(f"{prefix}*"):
            left.unlink()
        files = BackupFiles(self.folder, self.end_ts, check, prefix, cipher=self.cipher)
        place = StorageSpec(
            "local",
            str(self.folder.parent),
            overlay=str(self.folder.parent / CHANGES),
            overlay_cipher=self.cipher,
        )
        with open_storage(place) as changes:
            for keys in self.keys.ranges:
                files.write(self.merge.versions(read, changes, keys))
        return files.files


def write_merged(
    passes: RangePasses, log: LogWindow, keys: KeySet, changes: Sequence[BackupFile], folder: Path
) -> list[BackupFile]:
    """Write the final state of the restored tables' `keys` into `folder`, and return the files.

    `changes` are the files of these keys in the folder `CHANGES` beside it, in key order.
    """
    jobs = [
        _MergeJob(merge, number, log.log.spec, folder, log.end_ts, passes.cipher)
        for number, merge in enumerate(_merges(log.ingested, keys, changes))
    ]
    done: dict[int, list[BackupFile]] = {}
    with closing(passes.results(iter(jobs if log.log.spec else ()))) as results:
        for job, result in results:
            passes.report("reading the restored tables", len(done) + 1, len(jobs), 0, 0)
            if isinstance(result, list):
                done[job.number] = result
    for job in jobs:
        if job.number not in done:
            done[job.number] = job.write(log.ingested_batches, passes.check)
    return [file for job in jobs for file in done[job.number]]


def _merges(ingested: IngestedRows, keys: KeySet, changes: Sequence[BackupFile]) -> Iterator[Merge]:
    starts, size = [b""], 0
    for file in ingested.files:
        if keys.meets(file.keys):
            if size >= _JOB_BYTES and file.keys.start_key > starts[-1]:
                starts.append(file.keys.start_key)
                size = 0
            size += file.size
    spans = [KeyRange(*each) for each in pairwise([*starts, b""])]
    own_changes = [list[BackupFile]() for _ in spans]
    for each in changes:
        for number in overlapping(spans, each.keys):
            own_changes[number].append(each)
    for span, files in zip(spans, own_changes, strict=True):
        if own := keys.within(span):
            yield Merge(own, ingested.within(own.span), tuple(files))
