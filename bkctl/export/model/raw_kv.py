"""Exports key-value pairs outside TiDB's tables as rows of key, value, commit time and expiry.

TiKV is also used without TiDB, and then holds only key-value pairs. They are presented as the table
`tikv`.`pairs`, so that every output format can treat them like any other table.
"""

from __future__ import annotations

from enum import StrEnum

import numpy as np

from bkctl.codec.strings import I64, U64, ByteStrings
from bkctl.codec.text.escaped import escaped, in_hex
from bkctl.codec.tso import LOGICAL_BITS
from bkctl.mvcc.format.raw_keys import decode_raw_keys
from bkctl.mvcc.format.version_batch import decode_timestamps
from bkctl.mvcc.scan.raw_scan import Tails
from bkctl.store.datadir.store_ident import API_V1TTL, API_V2
from bkctl.tidb.schema.table_info import NOT_NULL, PUBLIC, UNSIGNED, Column, FieldType, Name, Table
from bkctl.tidb.values.decode_column import LONGLONG, TIMESTAMP
from bkctl.tidb.values.table_decoder import ColumnCells

DATABASE, TABLE = "tikv", "pairs"

_LONG_TEXT = 251
_CHARSET, _COLLATION = "utf8mb4", "utf8mb4_bin"
_KEY, _VALUE, _COMMIT_TS, _COMMITTED_AT, _EXPIRES_AT = range(1, 6)
_EXPIRY_SIZE = 8
_EPOCH = np.datetime64(0, "us")


class ExportKeyFormat(StrEnum):
    """How an export writes the keys of data outside TiDB's tables.

    `raw` writes the bytes unchanged. `hex` and `escaped` write them as text.
    """

    HEX = "hex"
    ESCAPED = "escaped"
    RAW = "raw"

    def format_keys(self, raw_keys: ByteStrings) -> ByteStrings:
        """Convert raw user keys to the bytes or text that the export writes for them."""
        if self is ExportKeyFormat.RAW:
            return raw_keys
        if self is ExportKeyFormat.HEX:
            return in_hex(raw_keys)
        return ByteStrings.of([escaped(each).encode() for each in raw_keys.tolist()])


def pairs_table(key_format: ExportKeyFormat, *, is_raw: bool, api_version: int) -> Table:
    """Return the definition of `tikv.pairs`, the extra table that holds an export's non-TiDB data.

    Each row is one key-value pair. Columns for the commit time and the expiry time are included if
    the data has them, which depends on `is_raw` (RawKV data) and on the TiKV API version.
    """
    has_ts = not is_raw or api_version == API_V2
    has_expiry = is_raw and api_version in (API_V1TTL, API_V2)
    texts = "binary" if key_format is ExportKeyFormat.RAW else _CHARSET
    columns = [
        _column(_KEY, "key", FieldType(_LONG_TEXT, NOT_NULL, -1, 0, texts, _COLLATION)),
        _column(_VALUE, "value", FieldType(_LONG_TEXT, NOT_NULL, -1, 0, "binary")),
    ]
    if has_ts:
        columns += [
            _column(_COMMIT_TS, "commit_ts", FieldType(LONGLONG, NOT_NULL | UNSIGNED, 20, 0)),
            _column(_COMMITTED_AT, "committed_at", FieldType(TIMESTAMP, 0, 23, 3)),
        ]
    if has_expiry:
        columns.append(_column(_EXPIRES_AT, "expires_at", FieldType(TIMESTAMP, 0, 19, 0)))
    columns = [
        Column(each.id, each.name, each.type, PUBLIC, place) for place, each in enumerate(columns)
    ]
    return Table(0, Name(TABLE), _CHARSET, _COLLATION, columns)


def _column(number: int, name: str, kind: FieldType) -> Column:
    return Column(number, Name(name), kind, PUBLIC)


class Pairs:
    """A batch of non-TiDB key-value pairs, presented as table rows so that they can be exported.

    The rows belong to the export's extra table `tikv.pairs`. `commit_ts` has each pair's commit
    timestamp, and `expiries` has its expiry time (Unix seconds, 0 for never). Either is None if the
    data does not record it.
    """

    def __init__(
        self,
        keys: ByteStrings,
        values: ByteStrings,
        commit_ts: U64 | None = None,
        expiries: U64 | None = None,
    ) -> None:
        self._texts = {_KEY: keys, _VALUE: values}
        self._commit_ts, self._expiries = commit_ts, expiries

    def __len__(self) -> int:
        return len(self._texts[_KEY])

    def cells(self, column: Column) -> ColumnCells:
        is_null = np.zeros(len(self), np.bool_)
        if (texts := self._texts.get(column.id)) is not None:
            return ColumnCells(texts, is_null)
        if column.id == _EXPIRES_AT and self._expiries is not None:
            packed = _packed(self._expiries.astype(np.int64) * 10**6)
            return ColumnCells(_strings(packed), self._expiries == 0)
        assert self._commit_ts is not None
        if column.id == _COMMIT_TS:
            return ColumnCells(_strings(self._commit_ts.view(np.int64)), is_null)
        micros = (self._commit_ts >> np.uint64(LOGICAL_BITS)).astype(np.int64) * 1000
        return ColumnCells(_strings(_packed(micros)), is_null)


def raw_pairs(
    keys: ByteStrings, values: ByteStrings, api_version: int, key_format: ExportKeyFormat
) -> Pairs:
    """Convert RawKV keys and values, as RocksDB stores them, to a batch of rows to export.

    Timestamps and expiry times are split off into their own columns, as `api_version` requires.
    Raise CorruptionError if the data cannot be decoded.
    """
    format_keys = key_format.format_keys
    if api_version == API_V2:
        tails = Tails.read(keys, values)
        own = ByteStrings(values.data, values.starts, values.lengths - tails.lengths)
        return Pairs(
            format_keys(decode_raw_keys(keys)), own, decode_timestamps(keys), tails.expiries
        )
    raw_keys = format_keys(keys.trimmed(1, 0))
    if api_version != API_V1TTL:
        return Pairs(raw_keys, values)
    expiries = values.last(_EXPIRY_SIZE).view(">u8").ravel().astype(np.uint64)
    return Pairs(raw_keys, values.trimmed(0, _EXPIRY_SIZE), None, expiries)


def _packed(micros: I64) -> I64:
    """Convert microseconds since 1970 to the 64-bit integers in which TiDB stores a DATETIME."""
    moment = _EPOCH + micros.astype("timedelta64[us]")
    months = moment.astype("datetime64[M]").astype(np.int64)
    day = (moment.astype("datetime64[D]") - moment.astype("datetime64[M]")).astype(np.int64) + 1
    second, fraction = np.divmod(micros, 10**6)
    second %= 86400
    time = second // 3600 << 12 | second // 60 % 60 << 6 | second % 60
    date = ((months // 12 + 1970) * 13 + months % 12 + 1) << 5 | day
    packed: I64 = (date << 17 | time) << 24 | fraction
    return packed


def _strings(numbers: I64) -> ByteStrings:
    data = numbers.astype("<i8").view(np.uint8)
    starts = np.arange(len(numbers)) * 8
    return ByteStrings(data, starts, np.full(len(numbers), 8), 8, stride=8)
