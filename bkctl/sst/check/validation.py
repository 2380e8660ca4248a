"""Validate an SST file's structure, so that it is safe to pass to RocksDB.

RocksDB verifies block checksums but little of the contents. In a malicious file, or one that was
corrupted before its checksums were computed, a wrong length crashes the process. Everything that
RocksDB trusts is therefore checked first, in this order:

- the footer and metadata blocks: each is valid, overlaps no other, and has a form RocksDB writes;
- the index: its separators ascend, and its blocks follow one another;
- every data block: its entries match its size and restart points, and its keys ascend and agree
  with the index.

`verify` also continues past corruption, and reports flaws that RocksDB ignores. The meaning of the
records is checked by higher layers.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, islice, pairwise
from operator import lt

import numpy as np
from msgspec import Struct

from bkctl.codec.string_assembly import concatenated
from bkctl.codec.strings import ByteStrings, pads_well
from bkctl.errors import CorruptionError, StorageError
from bkctl.sst.format.blocks import KIND_VALUE, TRAILER_SIZE, kind_name
from bkctl.sst.format.corruption import DamageList, FirstDamage
from bkctl.sst.format.file_reader import SstSource
from bkctl.sst.format.footer import BlockHandle
from bkctl.sst.format.index import BINARY_SEARCH, TWO_LEVEL, IndexEntry, IndexShape
from bkctl.sst.read.batch_decoder import Columns, decode_blocks, row_counts
from bkctl.sst.read.reader import INDEX, PROPERTIES, SstReader

# Smaller batches take more time, and larger ones more memory.
BATCH_BYTES = 2 << 20
_BLOCKS_AT_A_TIME = 256
_FIRST_BLOCKS = 8
# The limit on the size of a batch's decoded keys, as a multiple of the requested batch size.
_MAX_KEY_EXPANSION = 4
# Keys are repacked if padding them to the longest one multiplies their size by more than this.
_MAX_PADDING = 2
# Up to this many stored bytes, checking record by record is faster than vectorized checking.
_SMALL_GROUP = 4 << 10
_KIND_MASK = np.uint64(0xFF)
_MAX_TRAILER = (1 << 64) - 1
# A user key and its inverted trailer, which sort in RocksDB's internal key order.
_Order = tuple[bytes, int]
_BEFORE_ALL: _Order = (b"", -1)
USER_KEY_FORMAT = 3
_DELTA_FORMAT = 4
_PARTITIONED_FILTER = "partitionedfilter."
_FULL_FILTER = "fullfilter."
_FILTERS = (_FULL_FILTER, _PARTITIONED_FILTER, "filter.")
# All other metadata blocks that RocksDB has ever written.
_OTHERS = frozenset(
    {
        INDEX,
        PROPERTIES,
        "rocksdb.compression_dict",
        "rocksdb.hashindex.prefixes",
        "rocksdb.hashindex.metadata",
        "rocksdb.range_del",
        "rocksdb.stats",
    }
)


class BlockRecords(Struct, frozen=True):
    """The records of one or more valid data blocks; the keys ascend strictly.

    Block `i` is at `offsets[i]` in its file, and its first record is at index `first_rows[i]`.
    """

    keys: ByteStrings
    values: ByteStrings
    offsets: list[int]
    first_rows: list[int]

    def offset_of(self, row: int) -> int:
        """Return the file offset of the block that holds the record at index `row`."""
        return self.offsets[bisect_right(self.first_rows, row) - 1]


def validate_sst(
    reader: SstSource,
    name: str,
    advance: Callable[[int], None] = lambda size: None,
    on_records: Callable[[BlockRecords], None] = lambda records: None,
) -> None:
    """Validate an entire SST file; raise CorruptionError with the offset of the first problem.

    The file must hold only values, with each key once, as backup files do. `advance` is called with
    the number of bytes read, and may raise to stop the check. Raise StorageError if the file cannot
    be read.
    """
    SstCheck(SstReader(reader, name), FirstDamage(name), advance=advance).check(on_records)


def check_outline(reader: SstSource, name: str) -> None:
    """Validate the metadata and index of any SST file, without reading its data blocks."""
    for _ in validated_index(SstReader(reader, name, ingested=True)):
        pass


def validated_index(
    sst: SstReader, damaged_filters: list[BlockHandle] | None = None
) -> Iterator[IndexEntry]:
    """Validate an SST file's metadata and yield its index entries; raise CorruptionError if bad.

    If `damaged_filters` is given, unreadable filter blocks are appended to it instead of raising.
    """
    return SstCheck(sst, FirstDamage(sst.name), damaged_filters=damaged_filters).index()


class _Place(Struct, frozen=True, order=True):
    """The byte range of a block, including its trailer, and the block's name."""

    start: int
    end: int
    what: str


def _place(handle: BlockHandle, what: str) -> _Place:
    return _Place(handle.offset, handle.end, what)


def _order(entry: IndexEntry) -> _Order:
    """Return a tuple that sorts an SST index entry's key in RocksDB's internal key order.

    An index key without a sequence number sorts after all records with the same user key.
    """
    return entry.separator, _MAX_TRAILER if entry.trailer is None else _MAX_TRAILER - entry.trailer


class SstCheck:
    """Validates the structure of one SST file and reports each problem to a collector.

    The collector, `damages`, either lists all problems (DamageList) or raises CorruptionError at
    the first one (FirstDamage). The attribute `gaps` lists the offset and a description of each
    byte range that belongs to no block. RocksDB ignores such gaps.
    """

    def __init__(
        self,
        sst: SstReader,
        damages: DamageList,
        *,
        advance: Callable[[int], None] = lambda size: None,
        damaged_filters: list[BlockHandle] | None = None,
    ) -> None:
        """Prepare to validate the SST file `sst`.

        - `damages`: receives each problem found.
        - `advance`: called with the number of bytes checked; may raise to stop the check.
        - `damaged_filters`: if given, unreadable filter blocks are appended to this list instead of
          causing an error.
        """
        self._sst, self._damages, self._advance = sst, damages, advance
        self._damaged_filters = damaged_filters
        self.gaps: list[tuple[int, str]] = []
        self._data_end = 0
        self._last_key: bytes | None = None
        self._separator = _BEFORE_ALL
        self._blocks = self._records = self._key_bytes = self._value_bytes = 0

    def check(self, on_records: Callable[[BlockRecords], None] = lambda records: None) -> None:
        """Validate all blocks of the SST file, and check its table properties against the data.

        `on_records` is called with the records of the valid data blocks, in file order.
        """
        with self._damages.noting(self._sst.footer.metaindex.offset):
            self._sst.check_values_only()
        for records in self.records(self.index(), BATCH_BYTES):
            on_records(records)
            del records  # free them before the next blocks are read
        if not self._damages:
            self._check_sums()

    def index(self) -> Iterator[IndexEntry]:
        """Check everything except the data blocks, and yield the index entries in order."""
        sst, damages = self._sst, self._damages
        shape = self._find_shape()
        end_of_data = self._check_places(shape)
        before = _BEFORE_ALL
        with damages.noting(sst.footer.metaindex.offset):
            for top in sst.index_tops(shape):
                at = top.handle.offset
                with damages.noting(at):
                    for entry in sst.partition_entries(top.handle, shape):
                        if (order := _order(entry)) < before:
                            damages.add(
                                at,
                                "the file is corrupt: the SST index's separators do not ascend",
                            )
                        if shape.type == TWO_LEVEL and order > _order(top):
                            damages.add(
                                at,
                                (
                                    "the file is corrupt: the SST index's two levels contradict "
                                    "each other"
                                ),
                            )
                        if entry.handle.offset < self._data_end:
                            raise CorruptionError(
                                "the file is corrupt: the SST index points to the same blocks twice"
                            )
                        if entry.handle.end > end_of_data:
                            raise CorruptionError(
                                "the file is corrupt: the SST index points outside the file's "
                                "data blocks"
                            )
                        if entry.handle.offset > self._data_end:
                            what = (
                                "the SST file has unused bytes: the index skips from offset "
                                f"{self._data_end} to {entry.handle.offset}"
                            )
                            self.gaps.append((self._data_end, what))
                        before, self._data_end = order, entry.handle.end
                        yield entry
                if shape.type == TWO_LEVEL:
                    before = _order(top)
        self._check_gap(self._data_end, end_of_data)

    def _find_shape(self) -> IndexShape:
        version = self._sst.footer.format_version
        with self._damages.noting(self._sst.footer.metaindex.offset):
            properties = self._sst.properties
            shape, noted = properties.index, properties.format_version
            with self._damages.noting(self._sst.footer.offset):
                if noted not in (0, version):
                    raise CorruptionError(
                        f"the SST file is corrupt: the footer says format version {version}, but "
                        f"the table properties say {noted}"
                    )
                if shape.delta_values and version < _DELTA_FORMAT:
                    raise CorruptionError(
                        "the SST file is corrupt: the index has delta-encoded values, which SST "
                        f"format version {version} does not allow"
                    )
                if shape.user_keys and version < USER_KEY_FORMAT:
                    raise CorruptionError(
                        "the SST file is corrupt: the index has user keys as separators, which "
                        f"SST format version {version} does not allow"
                    )
                if properties.num_entries and not properties.raw_key_size:
                    raise CorruptionError(
                        "the SST file is corrupt: the table properties report records but a "
                        "total key size of 0"
                    )
            return shape
        return IndexShape(BINARY_SEARCH, version >= USER_KEY_FORMAT, version >= _DELTA_FORMAT)

    def _check_gap(self, start: int, end: int) -> None:
        if start < end:
            what = f"{end - start} bytes of the SST file belong to no block; it may be corrupt"
            self.gaps.append((start, what))

    def _check_places(self, shape: IndexShape) -> int:
        """Validate the SST file's metadata blocks and check that they do not overlap.

        Return the offset of the first metadata block, where the data blocks must end. The contents
        of the index are not checked here.
        """
        sst, footer = self._sst, self._sst.footer
        # A set, because format 6 refers to the index block twice.
        places = {_Place(footer.offset, footer.offset, "footer")}
        places.add(_place(footer.metaindex, "metaindex"))
        if footer.index is not None:
            places.add(_place(footer.index, INDEX))
        with self._damages.noting(footer.metaindex.offset):
            for meta_name, handle in sst.meta_blocks.items():
                if meta_name not in _OTHERS and not meta_name.startswith(_FILTERS):
                    what = (
                        "the SST file is corrupt or unsupported: the metaindex names a block "
                        f"{meta_name[:80]!a} of an unknown type"
                    )
                    self._damages.add(footer.metaindex.offset, what)
                places.add(_place(handle, meta_name))
                with self._damages.noting(handle.offset):
                    self._check_meta(handle, is_filter=meta_name.startswith(_FULL_FILTER))
                    if meta_name.startswith(_PARTITIONED_FILTER):
                        for partition in sst.filter_partitions(handle, shape):
                            places.add(_place(partition, meta_name))
                            self._check_meta(partition, is_filter=True)
            if shape.type == TWO_LEVEL:
                places.update(_place(handle, INDEX) for handle in sst.index_partitions(shape))
        ordered = sorted(places)
        for before, after in pairwise(ordered):
            self._check_gap(before.end, after.start)
            if after.start < before.end:
                what = (
                    f"the SST file is corrupt: the blocks {before.what[:40]} and "
                    f"{after.what[:40]} overlap"
                )
                self._damages.add(after.start, what)
        return ordered[0].start

    def _check_meta(self, handle: BlockHandle, *, is_filter: bool) -> None:
        try:
            with self._damages.noting(handle.offset):
                self._sst.check_block(handle)
        except (CorruptionError, StorageError):
            if self._damaged_filters is None or not is_filter:
                raise
            self._damaged_filters.append(handle)

    def records(self, entries: Iterable[IndexEntry], batch_bytes: int) -> Iterator[BlockRecords]:
        """Check consecutive data blocks, and yield the records of the valid ones.

        The blocks are checked in vectorized batches where worthwhile, and otherwise one by one.
        """
        remaining = iter(entries)
        group: list[IndexEntry] = []
        blocks_to_read = _FIRST_BLOCKS
        while group := [*group, *islice(remaining, _BLOCKS_AT_A_TIME - len(group))]:
            is_small = group[-1].handle.end - group[0].handle.offset <= _SMALL_GROUP
            tried = group[:blocks_to_read]
            if not is_small and (records := self._check_columns(tried, batch_bytes)):
                count = len(records.offsets)
                # Blocks that are read but do not fit in the batch have to be read again.
                blocks_to_read = count + 1 if count < blocks_to_read else 2 * count
                fitting = count * _MAX_KEY_EXPANSION * batch_bytes // _padded_size(records.keys)
                blocks_to_read = min(blocks_to_read, fitting + 1)
                yield records
                del records  # free them before the next blocks are read
            elif not is_small and len(tried) > 1:
                blocks_to_read = len(tried) // 2
                continue
            else:
                count = len(group) if is_small else 1
                yield from filter(None, map(self._check_block, group[:count]))
            self._advance(group[count - 1].handle.end - group[0].handle.offset)
            del group[:count]

    def _check_columns(
        self, entries: Sequence[IndexEntry], batch_bytes: int
    ) -> BlockRecords | None:
        """Quickly validate the first data blocks listed in `entries`, about `batch_bytes` in total.

        Return their records, or None if the blocks are corrupt or unusual (for example, have a long
        key among very many). The caller then retries with fewer blocks to locate the problem.
        """
        try:
            blocks = self._sst.read_blocks([entry.handle for entry in entries], batch_bytes)
            columns = decode_blocks(blocks)
        except CorruptionError:
            return None
        if not _is_usual(columns) or not pads_well(columns.keys):
            return None
        bounds = [0, *accumulate(row_counts(columns, blocks).tolist())]
        keys, values = _without_excess_padding(columns.keys), columns.values
        self._count(len(columns), int(keys.lengths.sum()), int(values.lengths.sum()))
        for entry, (start, stop) in zip(entries, pairwise(bounds), strict=False):
            self._check_order(
                entry,
                (keys[start], _MAX_TRAILER - int(columns.trailers[start])),
                (keys[stop - 1], _MAX_TRAILER - int(columns.trailers[stop - 1])),
            )
        offsets = [entry.handle.offset for entry in entries[: len(blocks)]]
        return BlockRecords(keys, values, offsets, bounds[:-1])

    def _check_block(self, entry: IndexEntry) -> BlockRecords | None:
        """Check one data block record by record; return its records, or None if it is corrupt."""
        with self._damages.noting(entry.handle.offset):
            trailers: list[int] = []
            keys, values = self._sst.read_entries(entry.handle, trailers)
            if not keys:
                raise CorruptionError("the SST file is corrupt: the data block holds no records")
            if other_record_types := {trailer & 0xFF for trailer in trailers} - {KIND_VALUE}:
                raise CorruptionError(
                    "the SST file is not a valid backup file: a record is "
                    f"{kind_name(min(other_record_types))}, not a value"
                )
            if not all(map(lt, keys, keys[1:])):
                raise CorruptionError(
                    "the SST file is corrupt: the data block's keys do not ascend"
                )
            self._count(len(keys), sum(map(len, keys)), sum(map(len, values)))
            first, last = _MAX_TRAILER - trailers[0], _MAX_TRAILER - trailers[-1]
            self._check_order(entry, (keys[0], first), (keys[-1], last))
            offset = entry.handle.offset
            return BlockRecords(ByteStrings.of(keys), ByteStrings.of(values), [offset], [0])
        return None

    def _count(self, records: int, key_bytes: int, value_bytes: int) -> None:
        self._records += records
        self._key_bytes += key_bytes + TRAILER_SIZE * records
        self._value_bytes += value_bytes

    def _check_order(self, entry: IndexEntry, first: _Order, last: _Order) -> None:
        """Report a data block whose keys overlap the previous block or contradict the SST index.

        `entry` is the block's index entry. `first` and `last` are the block's first and last key.
        """
        self._blocks += 1
        before, self._separator = self._separator, _order(entry)
        last_key, self._last_key = self._last_key, last[0]
        at = entry.handle.offset
        if last_key is not None and first[0] <= last_key:
            self._damages.add(
                at, "the SST file is corrupt: keys do not ascend from one data block to the next"
            )
        if last > self._separator or first <= before:
            self._damages.add(
                at,
                (
                    "the SST file is corrupt: the data block's keys are outside the range "
                    "that the index gives for it"
                ),
            )
        if entry.first_key not in (None, first[0]):
            self._damages.add(
                at,
                (
                    "the SST file is corrupt: the data block's first key differs from the "
                    "first key in the index"
                ),
            )

    def _check_sums(self) -> None:
        properties = self._sst.properties
        for name, noted, found in (
            ("rocksdb.num.entries", properties.num_entries, self._records),
            ("rocksdb.num.data.blocks", properties.num_data_blocks, self._blocks),
            ("rocksdb.raw.key.size", properties.raw_key_size, self._key_bytes),
            ("rocksdb.raw.value.size", properties.raw_value_size, self._value_bytes),
            ("rocksdb.data.size", properties.data_size, self._data_end),
        ):
            if noted != found:
                what = (
                    f"the SST file is corrupt: the property {name} is {noted}, but the actual "
                    f"value in the file is {found}"
                )
                self._damages.add(self._sst.footer.offset, what)


def _padded_size(keys: ByteStrings) -> int:
    """Return the size of the buffer into which `keys` and their trailers are decoded."""
    return len(keys) * (int(keys.lengths.max()) + TRAILER_SIZE)


def _without_excess_padding(keys: ByteStrings) -> ByteStrings:
    if len(keys.data) <= _MAX_PADDING * (int(keys.lengths.sum()) + TRAILER_SIZE * len(keys)):
        return keys
    packed = concatenated(keys)
    packed.common = keys.common
    return packed


def _is_usual(columns: Columns) -> bool:
    """Return whether a record batch holds only Put records, in strictly ascending key order."""
    kinds = columns.trailers & _KIND_MASK
    if (kinds != KIND_VALUE).any():
        return False
    return columns.is_distinct or bool(columns.keys.ascends().all())
