"""Decode the key-value pairs read from a backup chain into TiDB table rows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.codec.strings import ByteStrings
from bkctl.errors import BkctlError, CorruptionError, StorageError, UsageError
from bkctl.repository.read.chain_reader import Answer, ChainReader
from bkctl.tidb.tablecodec import MAX_TABLE_ID, RECORD_SIZE, row_of, table_of

if TYPE_CHECKING:
    from bkctl.tidb.schema.table_info import Table

Row = Mapping[str, bytes | None]
"""A row's values by column name, in SQL text form; None is NULL."""

# Rows of one table are decoded in batches of up to this many rows, or about this many bytes.
_MAX_ROWS, _MAX_BYTES = 1000, 4 << 20


class Entry(Struct, frozen=True):
    """A key that was read from a backup, with its value decoded as a TiDB table row.

    - `answer`: the key, its stored value and its status.
    - `table`: the name of the row's table or partition.
    - `row`: the column values, or None if the key is not a row or cannot be decoded.
    - `why_not`: the reason why the row cannot be decoded.
    """

    answer: Answer
    table: str | None = None
    row: Row | None = None
    why_not: str = ""


class _TableSchema(Struct, frozen=True):
    """A table's name and schema; if the schema is unavailable, `model` is None."""

    name: str | None = None
    model: Table | None = None
    why_not: str = ""


class _GroupKey(Struct, frozen=True):
    """The value by which keys read from a backup are grouped into batches for decoding.

    `table_id` is the table that the keys belong to, or None. `has_rows` says whether they are row
    keys rather than, for example, index keys.
    """

    table_id: int | None = None
    has_rows: bool = False


class RowReader:
    """Decodes key-value pairs that were read from a backup into TiDB table rows.

    The schemas are looked up through the backup's `ChainReader`, which as a side effect caches the
    names of the tables that the keys belong to.
    """

    def __init__(self, reader: ChainReader) -> None:
        self._reader = reader
        self._tables: dict[int, _TableSchema] = {}

    def read(self, answers: Iterable[Answer]) -> Iterator[Entry]:
        """Yield each key lookup result in order, with its value decoded if it is a table row."""
        for group_key, group in _groups(answers):
            table = (
                _TableSchema() if group_key.table_id is None else self._table(group_key.table_id)
            )
            if not group_key.has_rows:
                yield from map(Entry, group)
            elif table.model is None:
                yield from (Entry(each, why_not=table.why_not) for each in group)
            else:
                yield from _entries(table.name, table.model, group)

    def _table(self, table_id: int) -> _TableSchema:
        if table_id not in self._tables:
            try:
                self._tables[table_id] = self._find(table_id)
            except (CorruptionError, StorageError) as e:
                self._tables[table_id] = _TableSchema(why_not=str(e))
        return self._tables[table_id]

    def _find(self, table_id: int) -> _TableSchema:
        from bkctl.tidb.values.encode_default import with_read_time
        from bkctl.tidb.values.supported_features import UnsupportedTableError, read_known_model

        table = self._reader.table(table_id)
        if table is not None:
            try:
                model = read_known_model(table.document)
            except UnsupportedTableError as e:
                return _TableSchema(why_not=f"table {table.full_name}: {e}")
            name = table.physical_names[table_id]
            return _TableSchema(name, with_read_time(model, self._reader.end_ts))
        if self._reader.found_tables.is_cut:
            return _TableSchema(
                why_not=(
                    "the backup has too many tables to find this one by ID; specify the key by "
                    "table name"
                )
            )
        has_tables = bool(self._reader.found_tables.names.tables)
        return _TableSchema(
            why_not="the table does not exist at the backup's end timestamp" if has_tables else ""
        )


def _groups(answers: Iterable[Answer]) -> Iterator[tuple[_GroupKey, list[Answer]]]:
    """Split the keys read from a backup into batches of consecutive keys of the same table."""
    group: list[Answer] = []
    size, current_key = 0, _GroupKey()
    try:
        for each in answers:
            next_key = _group_key(each)
            if group and (next_key != current_key or len(group) == _MAX_ROWS or size > _MAX_BYTES):
                yield current_key, group
                group, size = [], 0
            current_key = next_key
            group.append(each)
            size += len(each.value or b"")
    except BkctlError:
        yield current_key, group  # still deliver the answers read before the error
        raise
    yield current_key, group


def _group_key(answer: Answer) -> _GroupKey:
    table_id = table_of(answer.key)
    if table_id is None or not 0 < table_id < MAX_TABLE_ID:
        return _GroupKey()
    return _GroupKey(table_id, answer.value is not None and row_of(answer.key) is not None)


def _entries(name: str | None, model: Table, group: Sequence[Answer]) -> Iterator[Entry]:
    """Decode a batch of rows of one table, and yield one entry per row.

    `name` and `model` are the table's name and schema. If a row is corrupt, the rows are decoded
    individually, so that the others stay readable.
    """
    from bkctl.tidb.row.decode import DamagedRowError
    from bkctl.tidb.values.table_decoder import shown_rows

    handles = ByteStrings.of([each.key[RECORD_SIZE:] for each in group])
    values = ByteStrings.of([each.value or b"" for each in group])
    try:
        rows = list(shown_rows(model, handles, values))
    except DamagedRowError as e:
        if len(group) == 1:
            yield Entry(group[0], name, why_not=f"the row is corrupt: {e}")
        else:
            for answer in group:
                yield from _entries(name, model, [answer])
    except (CorruptionError, UsageError) as e:
        yield from (Entry(answer, name, why_not=str(e)) for answer in group)
    else:
        yield from (Entry(answer, name, row) for answer, row in zip(group, rows, strict=True))
