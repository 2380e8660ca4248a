"""Finds the keys of which timestamps tell all that changed since a base: the others are compared.

    collection    has not passed the base's end, or has had no files to take anything out of
    the base      is complete through its end
    the store     has got nothing older since: no imports, no ranges that were dropped
                  and was not put back to an older copy of itself

The last two are read off what the store was then (`bkctl.store.format.version_state`). All files of
then have to be there, as a compaction leaves no trace of deletes, and new ones to be few: they are
looked at. A record that was written since and is of a time before does not fit, nor does a delete.
What was the newest record then has to be there, with its sequence number.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import BkctlError, CorruptionError
from bkctl.mvcc.format.keys import TS_SIZE, decode_data_key
from bkctl.mvcc.format.version_batch import timestamps_of
from bkctl.repository.backupmeta.key_set import NO_KEYS, KeyRange, KeySet
from bkctl.sst.read.reader import RANGE_DELETIONS, SstReader
from bkctl.store.format.manifest import outline
from bkctl.store.format.version_state import FAMILY, Newest
from bkctl.store.open_store import Source
from bkctl.store.scan.decoded_blocks import KIND_BITS

if TYPE_CHECKING:
    from bkctl.backup.incremental.base_selection import Base
    from bkctl.cluster.stores import Stores
    from bkctl.codec.strings import U64
    from bkctl.sst.read.batch_decoder import Columns
    from bkctl.store.format.manifest import LiveFile
    from bkctl.store.format.version_state import Lineage, Span

_FEW = 4  # new files are read if they are less than one in so many bytes
_MOST_APART = 1000


class Proof(Struct, frozen=True):
    """The raw user keys of which timestamps tell what changed; `doubt` says why not of others."""

    keys: KeySet
    doubt: str = ""


RAW = Proof(NO_KEYS, "timestamps do not tell when raw pairs came in")


def prove(base: Base, stores: Stores, gc_doubt: str) -> Proof:
    """What is proven of a base's keys; `gc_doubt` says what may have been collected since."""
    source = stores.first
    known = {each.store_id: each.lineage for each in base.lineages}
    then = known.get(source.ident.store_id)
    if len(stores.sources) > 1 or not isinstance(source, Source) or then is None:
        return Proof(NO_KEYS, gc_doubt or "nothing tells what has come into the stores since")
    if gc_doubt and source.moves_since(then) is None:
        return Proof(NO_KEYS, gc_doubt)  # files may have come and gone
    came = _came_in(source, then, base.start_ts)
    if came is None:
        return Proof(NO_KEYS, gc_doubt or "much of the store was written anew since, or put back")
    doubt = "rows came in with older timestamps, or went without a trace" if came else ""
    if base.there - base.whole:
        doubt = doubt or f"{base.name} may lack writes from before its end"
    return Proof(base.whole - came, doubt)


def _came_in(source: Source, then: Lineage, start_ts: int) -> KeySet | None:
    """The keys that may have got, or lost, what is not newer; None where that cannot be told."""
    files = [file for file in source.live_files() if file.family == FAMILY]
    old = [file for file in files if then.files.get(file.number) == file.size]
    if len(old) < len(then.files) or outline(old) != then.outline or then.newest is None:
        return None
    new = [file for file in files if then.files.get(file.number) != file.size]
    if any(file.level for file in new):
        return None  # compacted, or taken in: deletes and what they took away may have gone
    if sum(file.size for file in new) * _FEW > sum(file.size for file in files):
        return None
    try:
        if any(map(partial(_has_range_deletions, source), new)):
            return None
        spans = list(source.moves_since(then) or ())
        is_same = not then.newest.sequence
        for file in new:
            for columns in _records(source, file):
                spans += _late(columns, then.newest.sequence, start_ts)
                is_same = is_same or _find(columns, then.newest.sequence) == then.newest
        if not is_same:
            return None
    except BkctlError:
        return None  # who reads the file will say what is wrong with it
    if len(spans) > _MOST_APART:
        spans = [(min(spans)[0], max(span[1] for span in spans))]
    return KeySet.of(_raw_range(*span) for span in spans)


def _has_range_deletions(source: Source, file: LiveFile) -> bool:
    with source.open_live(file) as reader:
        sst = SstReader(reader, file.name, ingested=True)
        return bool(sst.properties.num_range_deletions) or RANGE_DELETIONS in sst.meta_blocks


def lineage_of(source: Source) -> Lineage:
    """What the next backup has to know of a store to tell that it is still the same one."""
    then = source.lineage
    logged = [f for f in source.live_files() if f.family == FAMILY and f.number not in then.files]
    if not logged:
        return replace(then, newest=Newest())
    file = max(logged, key=attrgetter("largest_sequence"))
    try:
        found = (_find(columns, file.largest_sequence) for columns in _records(source, file))
        return replace(then, newest=next(filter(None, found), None))
    except BkctlError:
        return then  # who reads the file says what is wrong with it


def was_put_back(source: Source, then: Lineage) -> bool:
    """Whether a store is surely an older copy of what it was `then`, be it that it has gone on.

    Which files it had then need not be known.
    """
    now, newest = source.lineage, then.newest or Newest()
    if now.last_sequence < then.last_sequence:
        return True
    if now.manifest == then.manifest and source.moves_since(then) is None:
        return True
    flushed = [
        file
        for file in source.live_files()
        if file.family == FAMILY and not file.level and file.largest_sequence >= newest.sequence
    ]
    if not newest.sequence or not flushed:
        return False  # what was the newest record may have been compacted
    has_older = False
    for columns in _records(source, min(flushed, key=attrgetter("largest_sequence"))):
        if (found := _find(columns, newest.sequence)) is not None:
            return found != newest
        has_older = has_older or bool((_sequences_of(columns) < newest.sequence).any())
    return has_older


def _records(source: Source, file: LiveFile) -> Iterator[Columns]:
    """The records of a file, some at a time."""
    # They bring numpy, which is not wanted where there is no base.
    from bkctl.store.scan.decoded_blocks import records
    from bkctl.store.scan.table_cache import SstTable

    table = SstTable(source.open_live(file), file)
    try:
        first = 0
        while first < len(table):
            blocks = table.read(first, len(table), _CHUNK)
            first += len(blocks)
            yield records([blocks])
    finally:
        table.close()


def _find(columns: Columns, sequence: int) -> Newest | None:
    """The record with a sequence number, if it is among these."""
    rows = (_sequences_of(columns) == sequence).nonzero()[0]
    return Newest(sequence, zlib.crc32(columns.keys[int(rows[0])])) if len(rows) else None


def _sequences_of(columns: Columns) -> U64:
    sequences: U64 = columns.trailers >> np.uint64(KIND_BITS)
    return sequences


def _late(columns: Columns, newest: int, start_ts: int) -> Iterator[Span]:
    """Those of records that were written after `newest`, and are no versions of a time since."""
    value = 1
    sequences = _sequences_of(columns)
    # Files that were taken in where nothing was may have the number 0.
    is_new = (sequences > np.uint64(newest)) | (sequences == np.uint64(0))
    is_value = columns.trailers & np.uint64(0xFF) == np.uint64(value)
    is_late = is_value & (timestamps_of(columns.keys) > np.uint64(start_ts))
    for row in np.flatnonzero(is_new & ~is_late).tolist():
        yield columns.keys[row], columns.keys[row]


_CHUNK = 4 << 20


def _raw_range(smallest: bytes, largest: bytes) -> KeyRange:
    """The raw user keys from one versioned data key to another; all from it on for what is none."""
    try:
        first = decode_data_key(smallest[:-TS_SIZE])
    except CorruptionError:
        first = b""
    try:
        return KeyRange(first, decode_data_key(largest[:-TS_SIZE]) + b"\0")
    except CorruptionError:
        return KeyRange(first, b"")
