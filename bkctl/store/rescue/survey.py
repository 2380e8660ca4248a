"""Describe a store's SST and WAL files from their own contents, without a MANIFEST."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct, field

from bkctl.codec.varint import decode_uvarint
from bkctl.errors import CorruptionError, StorageError
from bkctl.process.files.reads import list_names
from bkctl.sst.format.index import IndexEntry
from bkctl.sst.format.properties import EXTERNAL_VERSION
from bkctl.sst.read.batch_decoder import decode_blocks
from bkctl.sst.read.reader import RANGE_DELETIONS, SstReader
from bkctl.store.datadir.store_ident import IDENT_KEY
from bkctl.store.format.wal_batch import puts
from bkctl.store.format.wal_reader import Opener, read_batches
from bkctl.store.rescue.families import TIKV_FAMILIES, family_of_record

UNREADABLE = (CorruptionError, StorageError)
"""The errors that a corrupt file or a failing disk causes."""
_FAMILY_ID, _NO_FAMILY = "rocksdb.column.family.id", (1 << 31) - 1
_PLAIN_BYTES, _BLOCKS_AT_A_TIME = 1 << 20, 32
_LOWEST_KEY = b"\x01"
_STORED_IDENT_KEY = bytes([len(IDENT_KEY)]) + IDENT_KEY


class SstFacts(Struct, frozen=True):
    """The properties of an SST file, as read from the file itself.

    `family_id` is None if the file does not record it. The key bounds are inclusive, and are wider
    than the true ones if the first or last block is corrupt. `largest_sequence` is 0 for an
    ingested file whose sequence number was recorded only in the MANIFEST.
    """

    number: int
    size: int
    family: str
    family_id: int | None
    smallest_key: bytes
    largest_key: bytes
    largest_sequence: int
    is_ingested: bool


class WalFacts(Struct):
    """A summary of the readable records in a store's WAL files.

    - `first`, `last`: the lowest and highest sequence number, or None and 0 without any write.
    - `families`: by column family ID, the name that the family's first value suggests.
    - `has_ident`: whether the store's identity record is among the writes.
    """

    first: int | None = None
    last: int = 0
    families: dict[int, str] = field(default_factory=dict)
    has_ident: bool = False


def numbered(folder: Path, pattern: str) -> dict[int, Path]:
    """Return the files in `folder` whose names match `pattern`, by ascending file number.

    The pattern's first group must capture the number.
    """
    matches = (re.fullmatch(pattern, name) for name in list_names(folder))
    return dict(sorted((int(each.group(1)), folder / each.group()) for each in matches if each))


def survey_sst(path: Path, opened: Opener, check_cancelled: Callable[[], None]) -> SstFacts:
    """Read an entire SST file and describe it; corrupt data blocks are skipped.

    Raise CorruptionError or StorageError if its footer, properties or index cannot be read.
    """
    with opened(path) as file:
        sst = SstReader(file, str(path), ingested=True)
        properties = sst.properties
        shape = properties.index
        index = [
            entry
            for partition in sst.index_partitions(shape)
            for entry in sst.partition_entries(partition, shape)
        ]
        keys, family, sequence = list[bytes](), "default", properties.global_seqno
        if index:
            first, values = _entries(sst, index[0])
            keys += first[:1] or [min(_LOWEST_KEY, index[0].separator)]
            keys += _entries(sst, index[-1])[0][-1:] or [index[-1].separator]
            family = family_of_record(first[0], values[0]) if first else family
        is_ingested = EXTERNAL_VERSION in properties.user
        for start in range(0, 0 if is_ingested else len(index), _BLOCKS_AT_A_TIME):
            check_cancelled()
            sequence = max([sequence, *_sequences(sst, index[start : start + _BLOCKS_AT_A_TIME])])
        if (deletions := sst.meta_blocks.get(RANGE_DELETIONS)) is not None:
            trailers: list[int] = []
            starts, ends = sst.read_entries(deletions, trailers)
            keys += starts + ends
            sequence = max([sequence, *(trailer >> 8 for trailer in trailers)])
        if not keys:
            raise CorruptionError(f"{path}: the SST file has no records")
        stored_id = properties.user.get(_FAMILY_ID)
        family_id = decode_uvarint(stored_id, 0)[0] if stored_id else _NO_FAMILY
        return SstFacts(
            int(path.stem),
            file.size,
            properties.column_family_name or family,
            None if is_ingested or family_id == _NO_FAMILY else family_id,
            min(keys),
            max(keys),
            sequence,
            is_ingested,
        )


def _entries(sst: SstReader, entry: IndexEntry) -> tuple[list[bytes], list[bytes]]:
    """Return the keys and values of a data block, or none if it is corrupt."""
    try:
        return sst.read_entries(entry.handle, [], ahead=False)
    except UNREADABLE:
        return [], []


def _sequences(sst: SstReader, group: Sequence[IndexEntry]) -> Iterator[int]:
    """Yield the highest sequence numbers of the readable data blocks in `group`."""
    handles = [entry.handle for entry in group]
    while handles:
        try:
            blocks = sst.read_blocks(handles, _PLAIN_BYTES)
            yield int(decode_blocks(blocks, None, None).trailers.max(initial=0)) >> 8
        except UNREADABLE:
            # The snapshot's own check of all blocks reports the keys that are lost.
            sst.forget()
            for entry in group if len(group) > 1 else ():
                yield from _sequences(sst, [entry])
            return
        del handles[: len(blocks)]


def survey_wals(
    logs: dict[int, Path], opened: Opener, check_cancelled: Callable[[], None]
) -> WalFacts:
    """Describe the WAL files `logs`, reading each up to its first corrupt record."""
    facts = WalFacts()
    for number, path in logs.items():
        check_cancelled()
        # The snapshot's own check of the WAL files reports their corruption.
        with suppress(*UNREADABLE):
            for batch in read_batches(path, number, opened):
                sequence = int.from_bytes(batch[:8], "little")
                facts.first = min(sequence, facts.first or sequence)
                facts.last = max(facts.last, sequence + int.from_bytes(batch[8:12], "little") - 1)
                if len(facts.families) >= len(TIKV_FAMILIES) and _STORED_IDENT_KEY not in batch:
                    continue  # Decoding is slow, and this batch can show nothing new.
                for family_id, key, value in puts(batch):
                    if family_id not in facts.families:
                        facts.families[family_id] = family_of_record(key, value)
                    facts.has_ident |= not family_id and key == IDENT_KEY
    return facts
