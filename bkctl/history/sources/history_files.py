"""Carries key histories from the workers that scan stores to the command, in temporary files.

A range with changes has one SST file, which provides compression, checksums and encryption. Each of
its records is a chunk of consecutive histories, which belong to one table or partition:

    key      the chunk's last key, memcomparable | chunk number (8) | 1 for a hot key, or 0
    value    a MessagePack array of KeyHistory

The versions of a hot key are spread over chunks of their own, with one entry for each version.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, groupby, repeat, starmap
from operator import itemgetter
from typing import TYPE_CHECKING

import msgspec

from bkctl.codec.memcomparable import encode
from bkctl.history.model import KeyHistory, Version
from bkctl.history.sources.remains import fetch_remaining
from bkctl.history.sources.write_records import Batch, MvccRecords, history_batches, visible_pairs
from bkctl.keys import KeyRange
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.mvcc.format.version_batch import decode_timestamps
from bkctl.repository.backup_dir.encryption import plain_reader
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.source.consumer import AllVersionsConsumer
from bkctl.sst.read.reader import SstReader
from bkctl.sst.write.writer import FinishedSst, SstWriter
from bkctl.tidb.tablecodec import RECORD_SIZE, TABLE

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.mvcc.scan.snapshot_scan import EntryScanner
    from bkctl.source.consumer import PendingFile, RangeScan
    from bkctl.storage.base import RandomReader

_CHUNK_BYTES = 128 << 10
_ENTRY_BYTES = 128
_SUFFIX = struct.Struct(">Q?")

_Entry = tuple[bytes, bytes | None, list[Version], str]
_ENCODER, _DECODER = msgspec.msgpack.Encoder(), msgspec.msgpack.Decoder(list[_Entry])


class HistoryWriter(AllVersionsConsumer, frozen=True):
    """Writes the history of each key that changed in (`start_ts`, `end_ts`] to a temporary file.

    If the scanned key range has `takes_all` set, the file instead gets every key's value as of
    `start_ts`, without versions. If the GC `safe_point` is after `start_ts`, a value that GC has
    removed is written as an empty value.
    """

    safe_point: int = 0

    def write_versions(
        self, scan: RangeScan, scanner: EntryScanner
    ) -> tuple[list[PendingFile], int]:
        task, brange, newest_ts = scan.task, scan.brange, 0

        def writes() -> Iterator[Batch]:
            nonlocal newest_ts
            for keys, values in scanner.reads():
                scan.advance(0, 0)
                commits = decode_timestamps(keys)
                newest_ts = int(commits.max(initial=newest_ts, where=commits < MAX_TS))
                yield keys, values

        fetch, point = scanner.long_values.fetch, self.safe_point
        records = MvccRecords(
            writes(), partial(fetch_remaining, fetch, point) if point > task.start_ts else fetch
        )
        if brange.takes_all:
            pairs = visible_pairs(records, task.start_ts)
            found = _in_chunks((KeyHistory(key, value, []), value) for key, value in pairs)
        else:
            found = history_batches(records, task.start_ts, task.end_ts, task.staging)
        chunks = _divided(found)
        if (first := next(chunks, None)) is None:
            return [], newest_ts
        name, cipher = f"{scan.number}-{task.writer}.sst", task.cipher or task.staging_cipher
        sst = SstWriter(
            task.staging / name,
            task.sst.compression,
            None,
            cipher,
            has_free_core=False,
            is_tagged=task.cipher is not None,
        )
        try:
            for place, (chunk, is_hot) in enumerate(chain([first], chunks)):
                scan.advance(0, 0)
                key = encode(chunk[-1].key) + _SUFFIX.pack(place, is_hot)
                sst.write([key], [_ENCODER.encode(chunk)])
        except BaseException:
            sst.abandon()
            raise

        def describe(finished: FinishedSst) -> BackupFile:
            return BackupFile(
                name=name,
                sha256=finished.sha256,
                start_key=brange.raw_start_key,
                end_key=brange.raw_end_key,
                start_version=task.start_ts,
                end_version=task.end_ts,
                crc64xor=0,
                total_kvs=0,
                total_bytes=0,
                cf="write",
                size=finished.size,
                cipher_iv=finished.cipher_iv,
                chunk_tags=finished.chunk_tags,
            )

        return [scan.saver.save(sst, describe)], newest_ts


def _divided(batches: Iterable[list[KeyHistory]]) -> Iterator[tuple[list[KeyHistory], bool]]:
    """Split batches of key histories into chunks, at each table and within a hot key.

    Each chunk comes with a flag that is True for a hot key.
    """
    for batch in batches:
        first = batch[0]
        if isinstance(first.versions, list):
            yield from ((list(own), False) for _, own in groupby(batch, _table_part))
            continue
        entries = (
            (KeyHistory(first.key, None if place else first.before, [each]), each.value)
            for place, each in enumerate(first.versions)
        )
        yield from zip(_in_chunks(entries), repeat(True))


def _table_part(history: KeyHistory) -> bytes:
    return history.key[:RECORD_SIZE] if history.key.startswith(TABLE) else b""


def _in_chunks(entries: Iterable[tuple[KeyHistory, bytes | None]]) -> Iterator[list[KeyHistory]]:
    """Group key histories into lists of about `_CHUNK_BYTES`.

    Each entry is a key history and the stored value whose length counts as its size.
    """
    chunk, size = list[KeyHistory](), 0
    for entry, value in entries:
        chunk.append(entry)
        size += _ENTRY_BYTES + len(value or b"")
        if size >= _CHUNK_BYTES:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk


def _hot_key(record: tuple[bytes, bytes]) -> bytes:
    key, _ = record
    return key[: -_SUFFIX.size] if key[-1] else b""


def read_histories(
    stored: RandomReader, file: BackupFile, cipher: Cipher | None, keys: KeyRange
) -> Iterator[Iterable[KeyHistory]]:
    """Yield the histories of `keys` in a file that a `HistoryWriter` has written, in batches."""
    sst = SstReader(plain_reader(stored, file, cipher), file.name)
    records = sst.entries(encode(keys.start_key), ahead=False)
    for hot_key, group in groupby(records, _hot_key):
        chunks = map(_DECODER.decode, map(itemgetter(1), group))
        for entries in chunks:
            first = bisect_left(entries, keys.start_key, key=itemgetter(0))
            stop = bisect_left(entries, keys.end_key, key=itemgetter(0)) if keys.end_key else None
            if stop == 0:
                return
            if hot_key:
                rest = chain(entries, chain.from_iterable(chunks))
                yield [KeyHistory(*entries[0][:2], chain.from_iterable(map(itemgetter(2), rest)))]
                break  # `groupby` skips the versions that stay unread.
            yield starmap(KeyHistory, entries[first:stop])
