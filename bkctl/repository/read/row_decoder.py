"""Rows of TiDB's tables among the keys that are read out of a chain, column by column."""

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
"""A row's values by the names of their columns, as the texts that SQL gives; None is NULL."""

# Rows of one table are read side by side: so many of them, or about so many bytes.
_MAX_ROWS, _MAX_BYTES = 1000, 4 << 20


class Entry(Struct, frozen=True):
    """What is known of a key, and the row that it is.

    `row` is None where it is none, or one that cannot be read; then `why_not` says why. `table` is
    the name of the row's table, or partition.
    """

    answer: Answer
    table: str | None = None
    row: Row | None = None
    why_not: str = ""


class _Known(Struct, frozen=True):
    """What is known of a table; `model` is None where it is not known how its rows are made."""

    name: str | None = None
    model: Table | None = None
    why_not: str = ""


class _Of(Struct, frozen=True):
    """What some answers have in common: the table that their keys are of, and whether it is rows.

    `table_id` None is that they are of none.
    """

    table_id: int | None = None
    has_rows: bool = False


class RowReader:
    """Tells which answers are rows, and reads them.

    The reader knows the names of all tables that keys are of from then on.
    """

    def __init__(self, reader: ChainReader) -> None:
        self._reader = reader
        self._tables: dict[int, _Known] = {}

    def read(self, answers: Iterable[Answer]) -> Iterator[Entry]:
        """The same answers in their order."""
        for of, group in _groups(answers):
            table = _Known() if of.table_id is None else self._table(of.table_id)
            if not of.has_rows:
                yield from map(Entry, group)
            elif table.model is None:
                yield from (Entry(each, why_not=table.why_not) for each in group)
            else:
                yield from _entries(table.name, table.model, group)

    def _table(self, table_id: int) -> _Known:
        if table_id not in self._tables:
            try:
                self._tables[table_id] = self._find(table_id)
            except (CorruptionError, StorageError) as e:
                self._tables[table_id] = _Known(why_not=str(e))
        return self._tables[table_id]

    def _find(self, table_id: int) -> _Known:
        from bkctl.tidb.values.encode_default import with_read_time
        from bkctl.tidb.values.supported_features import UnsupportedTableError, read_known_model

        table = self._reader.table(table_id)
        if table is not None:
            try:
                model = read_known_model(table.document)
            except UnsupportedTableError as e:
                return _Known(why_not=f"table {table.full_name}: {e}")
            name = table.physical_names[table_id]
            return _Known(name, with_read_time(model, self._reader.end_ts))
        if self._reader.found_tables.is_cut:
            return _Known(why_not="its table is not found among so many; write the key by its name")
        has_tables = bool(self._reader.found_tables.names.tables)
        return _Known(why_not="the backup has no such table at its end" if has_tables else "")


def _groups(answers: Iterable[Answer]) -> Iterator[tuple[_Of, list[Answer]]]:
    """Answers that follow each other and are of one kind."""
    group: list[Answer] = []
    size, of = 0, _Of()
    try:
        for each in answers:
            own = _of(each)
            if group and (own != of or len(group) == _MAX_ROWS or size > _MAX_BYTES):
                yield of, group
                group, size = [], 0
            of = own
            group.append(each)
            size += len(each.value or b"")
    except BkctlError:
        yield of, group  # what comes before damage is there
        raise
    yield of, group


def _of(answer: Answer) -> _Of:
    table_id = table_of(answer.key)
    if table_id is None or not 0 < table_id < MAX_TABLE_ID:
        return _Of()
    return _Of(table_id, answer.value is not None and row_of(answer.key) is not None)


def _entries(name: str | None, model: Table, group: Sequence[Answer]) -> Iterator[Entry]:
    """Rows of one table, which are read side by side; if that fails, each by itself."""
    from bkctl.tidb.row.decode import DamagedRowError
    from bkctl.tidb.values.table_decoder import shown_rows

    handles = ByteStrings.of([each.key[RECORD_SIZE:] for each in group])
    values = ByteStrings.of([each.value or b"" for each in group])
    try:
        rows = list(shown_rows(model, handles, values))
    except DamagedRowError as e:
        if len(group) == 1:
            yield Entry(group[0], name, why_not=f"it is damaged: {e}")
        else:
            for answer in group:
                yield from _entries(name, model, [answer])
    except (CorruptionError, UsageError) as e:
        yield from (Entry(answer, name, why_not=str(e)) for answer in group)
    else:
        yield from (Entry(answer, name, row) for answer, row in zip(group, rows, strict=True))
