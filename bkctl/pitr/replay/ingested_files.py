"""Merge the files that restores left in a log with the logged changes to their tables.

Each job takes the keys of a few files, and writes a part of the temporary backup. Large tables do
not stay on disk: the job describes its files, replaces them with empty sparse files of the same
sizes, and saves its inputs. Whichever process opens such a file merges it again, from the log's
storage. That works because a file's content depends only on its versions.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, msgpack

from bkctl.errors import DamagedBackupError
from bkctl.keys import KeyRange, KeySet, overlapping
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.pitr.log.backup import find_log
from bkctl.pitr.log.ingested import Batches, IngestedRows, overlay
from bkctl.pitr.log.part_reader import DamagedLogError, HeldBytes
from bkctl.pitr.log.versions import LogVersion
from bkctl.pitr.replay.range_passes import RangePasses
from bkctl.pitr.replay.sst_files import BackupFiles
from bkctl.pitr.replay.versions import LogWindow
from bkctl.process import heartbeat
from bkctl.process.folders import PrivateFolder, temp_file_errors
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.storage.base import RandomReader, Storage
from bkctl.storage.scratch import read_scratch, scratch_cipher, write_scratch
from bkctl.storage.url import StorageSpec, open_storage

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

CHANGES = "changes"
"""The folder beside the temporary backup that has the logged changes to the restored tables."""

_JOB_BYTES, _BATCH_BYTES = 16 << 20, 1 << 20
_MOST_KEPT_BYTES = 4 << 30
_PLACEHOLDER = re.compile(r"/(deferred_\d+_)\d+_\w+\.sst$")
# A reader needs both files of a pair, and often opens them again for the next key range.
_MOST_REMADE = 4
_remade: dict[bytes, bytes] = {}
_remaking = threading.Lock()


class Merge(Struct, frozen=True):
    """The `ingested` files and the files of logged `changes` that have the keys `keys`."""

    keys: KeySet
    ingested: IngestedRows
    changes: tuple[BackupFile, ...]

    def versions(self, read: Batches, changes: Storage, keys: KeyRange) -> Iterator[LogVersion]:
        """Yield the newest version of each key in `keys`. `read` yields the ingested pairs."""
        logged = BackupSnapshot(BackupDir(changes, CHANGES), self.changes)
        newer = logged.batches(keys.start_key, keys.end_key, _BATCH_BYTES)
        for batch in overlay(read(keys), newer):
            columns = batch.keys, batch.values, batch.is_deleted, batch.commit_ts
            for key, value, is_deleted, ts in zip(*(e.tolist() for e in columns), strict=True):
                kind = DELETE if is_deleted else PUT
                yield LogVersion(key, ts, ts - 1, kind, None if is_deleted else value)


class _Recipe(Struct, frozen=True):
    """The `files` that a job has written from `merge`."""

    merge: Merge
    files: list[BackupFile]
    is_secret: bool


class _MergeJob(Struct, frozen=True):
    merge: Merge
    number: int
    log: StorageSpec | None
    folder: Path
    end_ts: int
    cipher: Cipher | None
    is_deferred: bool

    @property
    def keys(self) -> KeySet:
        return self.merge.keys

    def run(self, check: Callable[[], None]) -> list[BackupFile] | None:
        """Write the files. Return None for damage, which a serial read then judges."""
        assert self.log is not None
        prefix = f"{'deferred' if self.is_deferred else 'ingested'}_{self.number}_"
        try:
            with open_storage(self.log) as storage:
                read = partial(self.merge.ingested.batches, find_log(storage))
                files = self.write(read, check, prefix)
        except DamagedLogError:
            return None
        if self.is_deferred:
            with temp_file_errors(self.folder.parent):
                self._defer(files, prefix)
        return files

    def _defer(self, files: list[BackupFile], prefix: str) -> None:
        recipe = _Recipe(self.merge, files, self.cipher is not None)
        write_scratch(self.folder.parent / CHANGES / prefix, msgpack.encode(recipe), self.cipher)
        for path in (self.folder / each.name for each in files):
            size = path.stat().st_size
            os.truncate(path, 0)
            os.truncate(path, size)

    def write(self, read: Batches, check: Callable[[], None], prefix: str) -> list[BackupFile]:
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
    size = sum(each.size for each in log.ingested.files if keys.meets(each.keys))
    is_deferred = size > min(_MOST_KEPT_BYTES, shutil.disk_usage(folder).free // 8)
    jobs = [
        _MergeJob(merge, number, log.log.spec, folder, log.end_ts, passes.cipher, is_deferred)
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
            done[job.number] = job.write(
                log.ingested_batches, passes.check, f"ingested_{job.number}_"
            )
    return [file for job in jobs for file in done[job.number]]


def has_placeholders(files: Sequence[BackupFile]) -> bool:
    """Return whether some of the `files` must be opened through `remake`."""
    return any(_PLACEHOLDER.search(f"/{each.name}") for each in files)


def remake(
    holder: Storage, log: StorageSpec, name: str, work_dir: Path | None
) -> RandomReader | None:
    """Return the content of a temporary backup's file if it is a placeholder, or else None.

    `holder` has that backup and `CHANGES`. Raise DamagedBackupError if the `log` has changed.
    """
    if (match := _PLACEHOLDER.search(name)) is None:
        return None
    recipe = msgpack.decode(holder.read(f"{CHANGES}/{match[1]}"), type=_Recipe)
    [wanted] = (each for each in recipe.files if name.endswith(f"/{each.name}"))
    with _remaking:
        if wanted.sha256 not in _remade:
            for data in _merge_again(recipe, wanted, holder, log, work_dir):
                _remade[hashlib.sha256(data).digest()] = data
        if (found := _remade.pop(wanted.sha256, None)) is None:
            raise DamagedBackupError(f"{log}: a restore's files have changed while they were read")
        _remade[wanted.sha256] = found
        for oldest in list(_remade)[:-_MOST_REMADE]:
            del _remade[oldest]
    return HeldBytes(found)


def _merge_again(
    recipe: _Recipe, wanted: BackupFile, holder: Storage, log: StorageSpec, work_dir: Path | None
) -> list[bytes]:
    """Return the contents of a file and of the other one of its pair."""
    cipher = scratch_cipher(recipe.is_secret)
    with PrivateFolder("bkctl-merge-", work_dir) as folder, open_storage(log) as storage:
        read = partial(recipe.merge.ingested.batches, find_log(storage))
        files = BackupFiles(folder, wanted.end_version, heartbeat.beat, cipher=cipher)
        files.write(recipe.merge.versions(read, holder, wanted.keys))
        return [read_scratch(folder / each.name, cipher) for each in files.files]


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
