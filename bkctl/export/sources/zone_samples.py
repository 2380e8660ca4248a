"""Samples a backup for evidence of the time zone in which each table's rows were written.

As in an undo, a stored generated value, an index entry or a row's partition becomes a SQL
condition, which `load.sh` has the server evaluate in one zone after another.

The reads do not grow with a table: short runs of keys from all over it, and the rows of some index
entries. The entries beside a change of the value, such as the last and the first one of a day, tell
the most.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice, pairwise
from random import Random

from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError, StorageError
from bkctl.export.formats.value_literals import for_any_zone, literals
from bkctl.export.formats.zone_conditions import entry_conditions
from bkctl.export.model.tables import ExportedTable
from bkctl.repository.read.backup_reader import evenly
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.storage.base import read_many
from bkctl.tidb.rewrite.expressions import Expressions
from bkctl.tidb.rewrite.write_rules import WriteRules
from bkctl.tidb.row.cells import SLACK
from bkctl.tidb.row.index_entry import row_of_entry, split_key
from bkctl.tidb.schema.table_info import Index
from bkctl.tidb.tablecodec import RECORD_SIZE, TablePart
from bkctl.tidb.values.encode_default import with_read_time
from bkctl.tidb.values.table_decoder import TableRows
from bkctl.verdict.notice import Notify

_FEWEST_ROWS, _MOST_ROWS, _ROWS_OF_EXPORT = 16, 128, 16384
_ROWS_PER_RUN, _PARTITIONS, _INDEXES = 4, 4, 3
_READ_PER_ROW = 8 << 10
"""How many bytes of keys and values are read to choose one row."""
_LONGEST_CONDITION = 2000

_Pair = tuple[bytes, bytes]


def sample_zones(
    reader: ChainReader,
    tables: Iterable[ExportedTable],
    warn: Notify,
    is_cancelled: Callable[[], bool],
) -> dict[str, list[str]]:
    """Map the stems of tables to SQL conditions that hold in the time zone of their writers."""
    zoned = [each for each in tables if each.ids and WriteRules(each.model).has_zoned_values]
    count = max(_FEWEST_ROWS, min(_MOST_ROWS, _ROWS_OF_EXPORT // max(1, len(zoned))))
    found = {}
    for table in zoned:
        if is_cancelled():
            break
        try:
            conditions = dict.fromkeys(_Sampler(reader, table).conditions(count))
        except (CorruptionError, StorageError) as e:
            # The exported rows need no index files, so a fault in one must not stop the export.
            warn(f"table {table.shown_name}: cannot read the evidence of its time zone: {e}")
        else:
            found[table.stem] = list(conditions)
    return found


class _Row(dict[str, str]):
    """The SQL literals of a stored row, which are decoded on first use."""

    def __init__(self, expressions: Expressions, key: bytes, value: bytes) -> None:
        stored = ByteStrings.of([key[RECORD_SIZE:], value, bytes(SLACK)])
        self._columns = expressions.columns
        self._row = TableRows(expressions.table, stored.slice(0, 1), stored.slice(1, 2))

    def __missing__(self, name: str) -> str:
        column = self._columns[name]
        self[name] = for_any_zone(column, literals(column, self._row.cells(column))[0])
        return self[name]


class _Sampler:
    def __init__(self, reader: ChainReader, table: ExportedTable) -> None:
        self._reader, self._ids = reader, table.ids
        self._model = with_read_time(table.model, reader.end_ts)
        self._expressions = Expressions(self._model)

    def conditions(self, count: int) -> Iterator[str]:
        """Yield the conditions of about `count` rows."""
        rules = self._expressions
        indexes = [e for e in self._model.indexes if e in rules.zoned_indexes and not e.mv_index]
        indexes = indexes[:_INDEXES]
        has_row_evidence = bool(rules.zoned_columns or rules.zoned_placing)
        count //= max(1, len(indexes) + has_row_evidence)
        for index in indexes:
            ids = [self._model.id] if index.is_global else self._ids
            for part, runs, share in self._runs(ids, index.id, count):
                entries = self._telling(index, runs, share)
                for found in read_many(partial(self._of_entry, index, part), entries):
                    yield from found
        for part, runs, share in self._runs(self._ids, None, count) if has_row_evidence else ():
            rows = [each for run in runs for each in run]
            for key, value in evenly(rows, share):
                yield from _short(self._of_row(part, _Row(rules, key, value)))

    def _runs(
        self, ids: Sequence[int], index_id: int | None, count: int
    ) -> Iterator[tuple[TablePart, list[list[_Pair]], int]]:
        """Yield a few partitions that have data, each with runs of pairs and its share of rows."""
        # Evenly spaced partitions could all be empty, or all belong to the same hour of the day.
        parts = (TablePart(each, index_id) for each in Random(0).sample(ids, len(ids)))
        most = max(1, count // _ROWS_PER_RUN)
        spread = ((e, self._reader.spread_keys(e.prefix, e.end, most)) for e in parts)
        chosen = list(islice((each for each in spread if each[1]), _PARTITIONS))
        for part, keys in chosen:
            share = max(1, count // len(chosen))
            starts = evenly(keys, max(1, share // _ROWS_PER_RUN))
            read = partial(self._run, share * _READ_PER_ROW // len(starts))
            yield part, read_many(read, pairwise([*starts, part.end])), share

    def _run(self, size: int, bounds: tuple[bytes, bytes]) -> list[_Pair]:
        """Return the first pairs of a key range, with at most `size` bytes."""
        run = []
        for key, value in self._reader.pairs(*bounds):
            if (size := size - len(key) - len(value)) < 0:
                break
            run.append((key, value))
        return run

    def _telling(self, index: Index, runs: Sequence[list[_Pair]], count: int) -> list[_Pair]:
        """Choose up to `count` entries: half of them beside a change of a generated value."""
        names = [each.name.folded for each in index.columns]
        last = max(n for n, name in enumerate(names) if self._expressions.may_depend_on_zone(name))
        changes = []
        for run in runs:
            valued = ((split_key(index, each[0])[0][: last + 1], each) for each in run)
            changes += [(one[1], two[1]) for one, two in pairwise(valued) if one[0] != two[0]]
        edges = [each for change in evenly(changes, count // 4) for each in change]
        others = evenly([each for run in runs for each in run], count - len(edges))
        return list(dict.fromkeys([*edges, *others]))

    def _of_entry(self, index: Index, part: TablePart, entry: _Pair) -> list[str]:
        values, rest = split_key(index, entry[0])
        handle, partition_id = row_of_entry(self._model, rest, entry[1])
        physical_id = partition_id if index.is_global else part.table_id
        key = TablePart(physical_id).prefix + handle
        if physical_id not in self._ids or (stored := self._reader.get(key).value) is None:
            return []
        row = _Row(self._expressions, key, stored)
        return _short(entry_conditions(self._expressions, index, row, values))

    def _of_row(self, part: TablePart, row: _Row) -> Iterator[str]:
        rules = self._expressions
        for name in rules.zoned_columns:
            if rules.depends_on_zone(name, row):
                yield rules.yields_stored_value(name, row)
        if rules.partition_depends_on_zone(row):
            yield rules.yields_partition(part.table_id, row)


def _short(conditions: Iterable[str]) -> list[str]:
    return [each for each in conditions if len(each) <= _LONGEST_CONDITION]
