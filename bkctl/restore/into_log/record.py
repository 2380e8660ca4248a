"""Writes a restore's SST files into a log backup, and the record from which br learns of them.

    v1/ext_backups/backup-START/extbackupmeta    IngestedSSTs; a migration names it
                                sst_files/       the files, which a truncation deletes

The record is written unfinished before any file, and again when all are ingested. br applies the
files only if it is finished, and its time lies between the base backup and the target time. In
between, each loaded key range lists its files in an object beside them, so that neither the
checkpoint nor the memory grows. Source: br/pkg/restore/snap_client/pitr_collector.go.

The files can be encrypted like those of a backup. br reads only a plaintext record.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import batched, chain
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import UUID

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.proto.backup_pb2 import File
from bkctl.codec.proto.log_backup_pb2 import IngestedSSTs, RewrittenTableID
from bkctl.codec.string_assembly import concatenated
from bkctl.mvcc.format.keys import split_versioned
from bkctl.pitr.log.ingested import KEY_MARK
from bkctl.process.folders import PrivateFolder, temp_file_errors
from bkctl.repository.backupmeta.proto_fields import parsed
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.cluster.mvcc_sst_writer import RecordFile, write_records
from bkctl.restore.into_log.migrations import name_restore, open_log
from bkctl.restore.into_log.task_storage import RESTORES_FOLDER
from bkctl.storage.base import NotFoundError, Storage, map_concurrently
from bkctl.storage.scratch import TRAILER_SIZE
from bkctl.storage.spec import StorageSpec

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_LISTS_AT_A_TIME = 256
_HELD_BYTES = 48 << 20
_PAIR_OVERHEAD = 48
_opened = lru_cache(maxsize=1)(open_log)


class RangeCopy(Struct, frozen=True):
    """The place in the log `spec` for the files of one key range, whose names begin with `stem`."""

    spec: StorageSpec
    stem: str
    cipher: Cipher | None

    def load(self, loader: Loader, batches: Iterable[PairBatch], folder: Path) -> list[File]:
        """Ingest the pairs, copy them into the log, and return the entries of the copies.

        The copies get a commit timestamp from after the ingestion, so a base backup either has the
        pairs or is older than that. In a table with compacted changes, br skips the records that
        are older than its base. Other table IDs would prevent that too, but br refuses such files
        beside a compaction. Source: `rewriteRulesFor` and `GroupOverlappedBackupFileSetsIter`.
        """
        entries, cipher, tso = [], self.cipher, loader.stores.pd.tso
        key = f"{KEY_MARK}{cipher.check_value}" if cipher else ""
        for pairs in _pieces(batches):
            for files in write_records(pairs, tso(), folder, cipher=loader.cipher):
                loader.load_all(files)
            ts = tso()
            for file in chain(*write_records(pairs, ts, folder, cipher=cipher, sums=True)):
                # A range that is loaded again must not replace the files that its list names.
                entries.append(_entry(file, f"{self.stem}_{ts}{key}_{file.path.name}", ts))
                _opened(self.spec).save_file(entries[-1].name, file.path)
        return entries

    def finish(self, entries: Sequence[File]) -> None:
        """List all files of the key range."""
        _opened(self.spec).write(self.stem, IngestedSSTs(files=entries).SerializeToString())


def _pieces(batches: Iterable[PairBatch]) -> Iterator[list[PairBatch]]:
    """Yield groups of `batches` that fit into memory. Each is emptied when the next is taken."""
    piece, size = list[PairBatch](), 0
    for batch in batches:
        # Packed pairs do not keep the decoded blocks of the backup alive.
        keys, values = concatenated(batch.keys), concatenated(batch.values)
        piece.append(replace(batch, keys=keys, values=values))
        size += batch.size + _PAIR_OVERHEAD * len(batch)
        if size >= _HELD_BYTES:
            yield piece
            piece.clear()
            size = 0
    if piece:
        yield piece


def _entry(file: RecordFile, name: str, ts: int) -> File:
    """Return the entry of a file, and move its IV there from the file's end, as br expects."""
    assert file.summary is not None
    first, last, totals = file.summary
    with temp_file_errors(file.path.parent), file.path.open("r+b") as content:
        end = content.seek(-TRAILER_SIZE if file.cipher else 0, os.SEEK_END)
        iv = content.read()
        content.truncate(end)
        content.seek(0)
        sha256 = hashlib.file_digest(content, "sha256").digest()
    return File(
        name=name,
        sha256=sha256,
        start_key=split_versioned(first)[0],
        # br needs both bounds in one table.
        end_key=split_versioned(last)[0] + b"\0",
        end_version=ts,
        crc64xor=totals.crc64xor,
        total_kvs=totals.total_kvs,
        total_bytes=totals.total_bytes,
        cf=file.family,
        size=end,
        cipher_iv=iv,
    )


class RecordId(Struct, frozen=True):
    """The start and the UUID of a restore's record, which a resumed run keeps.

    `key_check` is the fingerprint of its files' key, or "" if they are not encrypted.
    """

    start_ts: int
    uuid: UUID
    key_check: str = ""


class LogRecord:
    """The record `id` in the log `spec`."""

    def __init__(self, spec: StorageSpec, id: RecordId) -> None:
        folder = f"{RESTORES_FOLDER}/backup-{id.start_ts:016X}"
        self._spec, self._id = spec, id
        self._name, self._files = f"{folder}/extbackupmeta", f"{folder}/sst_files"

    @property
    def _storage(self) -> Storage:
        return _opened(self._spec)

    def is_stored(self) -> bool:
        """Return whether the log has the record."""
        return self._storage.stat(self._name) is not None

    def finished_ids(self) -> set[int] | None:
        """Return the IDs of the record's tables and partitions, or None if it is not finished."""
        try:
            stored = parsed(IngestedSSTs, self._storage.read(self._name), self._name)
        except NotFoundError:
            return None
        return {each.upstream for each in stored.rewritten_tables} if stored.finished else None

    def begin(self, wait: Callable[[float], None]) -> None:
        """Announce the restore. This can be repeated.

        The record names no table yet. If it is never finished, readers would take such a table for
        one that is still being loaded, also after the next full backup.
        """
        # br fails at a migration whose record is missing, so the record comes first.
        self._storage.write(self._name, self._without_files((), 0))
        name_restore(self._spec, self._name, str(self._id.uuid), wait)

    def copy_of(self, label: str, cipher: Cipher | None = None) -> RangeCopy:
        """Return the place for the files of the key range `label`."""
        return RangeCopy(self._spec, f"{self._files}/{label}", cipher)

    def finish(
        self,
        tables: Iterable[tuple[Sequence[int], Iterable[str]]],
        now: Callable[[], int],
        work_dir: Path | None,
    ) -> set[int]:
        """Make the files part of the log as of `now`, and return the IDs whose rows it then has.

        Each of the `tables` is its IDs and the labels of its key ranges. A table is left out if the
        log lacks any of its files.
        """
        ids = list[int]()
        with PrivateFolder("bkctl-record-", work_dir) as folder:
            with temp_file_errors(folder), (path := folder / "record").open("wb") as record:
                # Protobuf messages that follow each other are read as one.
                for own, labels in tables:
                    start = record.tell()
                    if self._write_lists(labels, record.write):
                        ids += own
                    else:
                        record.truncate(record.seek(start))
                record.write(self._without_files(ids, now()))
            self._storage.save_file(self._name, path)
        return set(ids)

    def remove_lists(self, labels: Iterable[str]) -> None:
        """Delete the lists of key ranges, which a finished record has replaced."""
        for some in batched(labels, _LISTS_AT_A_TIME, strict=False):
            self._storage.delete_all(self.copy_of(each).stem for each in some)

    def _write_lists(self, labels: Iterable[str], write: Callable[[bytes], object]) -> bool:
        for some in batched(labels, _LISTS_AT_A_TIME, strict=False):
            for listed in map_concurrently(self._list_of, some):
                if listed is None:
                    return False
                write(listed)
        return True

    def _list_of(self, label: str) -> bytes | None:
        """Return the list of a key range, or None if it or one of its files is missing."""
        name = self.copy_of(label).stem
        try:
            listed = self._storage.read(name)
        except NotFoundError:
            return None
        found = ((self._storage.stat(e.name), e) for e in parsed(IngestedSSTs, listed, name).files)
        return listed if all(info and info.size == each.size for info, each in found) else None

    def _without_files(self, ids: Iterable[int], as_if_ts: int) -> bytes:
        return IngestedSSTs(
            rewritten_tables=[RewrittenTableID(ancestor_upstream=e, upstream=e) for e in ids],
            as_if_ts=as_if_ts,
            files_prefix_hint=self._files,
            finished=bool(as_if_ts),
            backup_uuid=self._id.uuid.bytes,
        ).SerializeToString()
