"""Rewrites the column and partition IDs inside rows and index entries.

    row, format 2   80 | flags | number of non-NULL columns (2, LE) | of NULL columns (2, LE)
                    IDs of both groups, each ascending | value end offsets | values | checksum
                    flags: 1 IDs and offsets take 4 bytes, not 1 and 2; 2 a checksum follows
    row, format 1   column ID, value; each preceded by a type flag
    index entry     up to 9 bytes: at most a handle; otherwise
                    tail size (1) | [7D version] | [7F size (2) handle] | [7E partition ID (8)]
                    | [a format 2 row: strings that cannot be recovered from the key] | tail

Rows with the same columns have the same header, so each distinct header is translated only once.
Row checksums cover the old bytes and are removed, which TiDB permits. Source: TiDB's rowcodec,
codec, types and tablecodec packages.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from functools import lru_cache

from msgspec import Struct

from bkctl.codec.varint import decode_zigzag, encode_zigzag
from bkctl.errors import CorruptionError
from bkctl.tidb.row.datums import read_datum
from bkctl.tidb.tablecodec import TABLE, table_of, table_prefix
from bkctl.tidb.values.encode_value import StoredValue

_FORMAT_2, _LARGE, _CHECKSUM = 0x80, 1, 2
_HEAD = 6
_MOST_SMALL, _MOST_SMALL_ID = 0xFFFF, 0xFF
_KNOWN_HEADS = 4096
_VERSION, _HANDLE, _PARTITION = 0x7D, 0x7F, 0x7E
_PLAIN_ENTRY = 9
_NULL_ROW = b"\0"
_ID_FLAG = b"\x08"

Fills = Mapping[int, "StoredValue | None"]
"""Maps new column IDs to the default values to write into rows that do not have the column."""


class _Head(Struct, frozen=True):
    """Instructions for giving a stored row (TiDB's row format 2) the column IDs of a restored
    table.

    They depend only on the row's header, which lists its columns, so many rows can share them.

    Fields:
    - `old_count`: the number of non-NULL values in the original row.
    - `order`: where each value of the new row comes from. An integer is a position in the original
      row, and bytes are a default value to insert.
    - `valued`: the new IDs of the non-NULL columns.
    - `nulls`: the new IDs of the NULL columns.
    """

    old_count: int
    order: tuple[int | bytes, ...]
    valued: tuple[int, ...]
    nulls: tuple[int, ...]

    @property
    def ids(self) -> tuple[int, ...]:
        """All column IDs in stored order: non-NULL columns first, then NULL columns."""
        return self.valued + self.nulls


class RowIds:
    """Rewrites backed-up rows so that they use the column IDs of the table they are restored into.

    `ids` maps each old column ID to the new one. The values of columns that are not in `ids` are
    removed. `fills` maps new column IDs to default values, which are added to rows that lack the
    column.
    """

    def __init__(self, ids: Mapping[int, int], fills: Fills) -> None:
        self._ids, self._fills = ids, fills
        self._head = lru_cache(_KNOWN_HEADS)(self._read_head)

    def renumber(self, row: bytes) -> bytes:
        """Return the row with its new column IDs; raise CorruptionError if it is malformed."""
        try:
            if row[:1] == bytes([_FORMAT_2]):
                return self._format_2(row)
            return self._format_1(row)
        except (struct.error, IndexError):
            raise CorruptionError(
                "a table row in the backup is corrupt: the row is truncated"
            ) from None

    def _format_2(self, row: bytes) -> bytes:
        is_large = row[1] & _LARGE
        valued, nulls = struct.unpack_from("<HH", row, 2)
        ends_at = _HEAD + (valued + nulls) * (4 if is_large else 1)
        head = self._head(row[1:ends_at])
        ends = struct.unpack_from(f"<{valued}{'I' if is_large else 'H'}", row, ends_at)
        at = ends_at + valued * (4 if is_large else 2)
        if valued and at + ends[-1] > len(row):
            raise CorruptionError("a table row in the backup is corrupt: the row is truncated")
        values, begin = [], at
        for end in ends:
            values.append(row[begin : at + end])
            begin = at + end
        return _row(head, [values[each] if isinstance(each, int) else each for each in head.order])

    def _read_head(self, header: bytes) -> _Head:
        """Return the instructions for rewriting the column IDs of any row that starts with
        `header`.

        `header` is the start of a row in TiDB's row format 2, without the version byte: the flags,
        the column counts and the column IDs.
        """
        valued, nulls = struct.unpack_from("<HH", header, 1)
        kind = "I" if header[0] & _LARGE else "B"
        ids = struct.unpack_from(f"<{valued + nulls}{kind}", header, _HEAD - 1)
        sources: dict[int, int | bytes | None] = {}
        for place, old_id in enumerate(ids):
            if (new_id := self._ids.get(old_id)) is not None:
                sources[new_id] = place if place < valued else None
        for new_id, fill in self._fills.items():
            sources.setdefault(new_id, None if fill is None else fill.format_2)
        found = sorted(sources)
        with_values = tuple(each for each in found if sources[each] is not None)
        order = tuple(value for each in with_values if (value := sources[each]) is not None)
        return _Head(valued, order, with_values, tuple(e for e in found if sources[e] is None))

    def _format_1(self, row: bytes) -> bytes:
        out, at, seen = bytearray(), 0, set()
        while at < len(row) and row != _NULL_ROW:
            if row[at : at + 1] != _ID_FLAG:
                raise CorruptionError(
                    "a table row in the backup is corrupt: the row has a column value "
                    "without a column ID"
                )
            old_id, at = decode_zigzag(row, at + 1)
            end = read_datum(row, at)[1]
            if (new_id := self._ids.get(old_id)) is not None:
                out += _ID_FLAG + encode_zigzag(new_id) + row[at:end]
                seen.add(new_id)
            at = end
        for new_id, value in self._fills.items():
            if new_id not in seen:
                stored = _NULL_ROW if value is None else value.format_1
                out += _ID_FLAG + encode_zigzag(new_id) + stored
        return bytes(out) or _NULL_ROW


class EntryIds:
    """Replaces the column IDs and partition IDs in the values of index entries."""

    def __init__(self, ids: Mapping[int, int], partitions: Mapping[int, int]) -> None:
        self._texts = RowIds(ids, {})
        self._partitions = partitions

    def renumber(self, entry: bytes) -> bytes:
        """Return an index value with its new IDs; raise CorruptionError if it is malformed."""
        if len(entry) <= _PLAIN_ENTRY:
            return entry
        tail, at = entry[0], 1
        if tail <= 1 and entry[1] == _VERSION:
            at = 3
        end = len(entry) - tail
        if at < end and entry[at] == _HANDLE:
            at += 3 + int.from_bytes(entry[at + 1 : at + 3], "big")
        prefix = entry[:at]
        if at < end and entry[at] == _PARTITION:
            prefix += entry[at : at + 1] + self._partition(entry[at + 1 : at + 9])
            at += 9
        if at < end and entry[at] == _FORMAT_2:
            return prefix + self._texts.renumber(entry[at:end]) + entry[end:]
        if at > end:
            raise CorruptionError("an index in the backup is corrupt: the index entry is truncated")
        return prefix + entry[at:]

    def _partition(self, encoded: bytes) -> bytes:
        new_id = self._partitions.get(table_of(TABLE + encoded) or 0)
        if new_id is None:
            raise CorruptionError(
                "a global index in the backup is corrupt: the index entry refers to a partition "
                "that the table does not have"
            )
        return table_prefix(new_id)[len(TABLE) :]


def without_checksum(row: bytes) -> bytes:
    """Remove TiDB's optional row checksum from an encoded row, and leave the rest unchanged."""
    if row[:1] != bytes([_FORMAT_2]) or not row[1] & _CHECKSUM:
        return row
    is_large = row[1] & _LARGE
    valued, nulls = struct.unpack_from("<HH", row, 2)
    at = _HEAD + (valued + nulls) * (4 if is_large else 1) + valued * (4 if is_large else 2)
    size = 4 if is_large else 2
    end = at + (int.from_bytes(row[at - size : at], "little") if valued else 0)
    return row[:1] + bytes([row[1] & ~_CHECKSUM]) + row[2:end]


def _row(head: _Head, values: Iterable[bytes]) -> bytes:
    data, ends = bytearray(), []
    for value in values:
        data += value
        ends.append(len(data))
    is_large = len(data) > _MOST_SMALL or max(head.ids, default=0) > _MOST_SMALL_ID
    ids, offsets = ("I", "I") if is_large else ("B", "H")
    header = struct.pack(
        f"<BBHH{len(head.ids)}{ids}{len(ends)}{offsets}",
        _FORMAT_2,
        int(is_large),
        len(head.valued),
        len(head.nulls),
        *head.ids,
        *ends,
    )
    return header + data
