"""Gives restored tables the statistics in the backup, by inserting their rows under the new IDs.

Bucket bounds and sketches contain no IDs, and have timestamps in UTC, so they are copied unchanged.
LOAD STATS is not used: it rejects BIT columns, and discards the sketches from which TiDB merges the
statistics of partitions.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property

from msgspec import Struct, field

from bkctl.clients.sql import SqlClient
from bkctl.errors import BkctlError, CancelledError
from bkctl.restore.tidb.settings.saved_statistics import (
    COLUMNS,
    HISTOGRAMS,
    KEY,
    META,
    Row,
    SavedStatistics,
)
from bkctl.tidb.rewrite.compare_created import differences, same_index
from bkctl.tidb.rewrite.id_mapping import column_ids
from bkctl.tidb.schema.table_info import Table

COPY_SECONDS = 300.0
"""How long the statistics of all tables together may delay a restore."""

_STATEMENT_BYTES = 256 << 10
_RELOAD_MARK = "last_stats_histograms_version"

HistogramIds = Mapping[tuple[int, int], int]
"""The new IDs of columns and indexes, by `is_index` and the ID in the backup."""


class StatisticsCopy(Struct):
    """The copy of one table's statistics, from its definition in the backup to the `new` one.

    - `counts`: the row counts of the new table and its partitions, by ID.
    - `done`: the IDs among those that have statistics now.
    - `problem`: why the copy stopped, or empty.
    """

    old: Table
    new: Table
    counts: Mapping[int, int]
    done: set[int] = field(default_factory=set)
    problem: str = ""


class StatisticsCopier:
    """Copies statistics in one transaction per table or partition, which can be repeated."""

    def __init__(self, sql: SqlClient, saved: SavedStatistics, tso: Callable[[], int]) -> None:
        self._sql, self._saved, self._tso = sql, saved, tso

    def run(self, copies: Sequence[StatisticsCopy]) -> None:
        """Copy in the given order until the time is up, and record each outcome in `copies`.

        Partitions come last, because TiDB plans with the whole table's statistics by default.
        """
        deadline = time.monotonic() + COPY_SECONDS
        # Another client may have altered a table that was loaded under its final name.
        copies = [each for each in copies if not any(differences(each.old, each.new))]
        for each in copies:
            self._copy_parts(each, [(each.old.id, each.new.id)], deadline)
        for each in copies:
            pairs = zip(each.old.partitions, each.new.partitions, strict=True)
            self._copy_parts(each, [(old.id, new.id) for old, new in pairs], deadline)

    def _copy_parts(
        self, copy: StatisticsCopy, parts: Iterable[tuple[int, int]], deadline: float
    ) -> None:
        ids = _histogram_ids(copy.old, copy.new)
        try:
            for old_id, new_id in () if copy.problem else parts:
                if time.monotonic() >= deadline:
                    copy.problem = "the time for that was up"
                    return
                if new_id in copy.counts and self._copy(old_id, new_id, ids, copy.counts[new_id]):
                    copy.done.add(new_id)
        except CancelledError:
            raise
        except BkctlError as e:
            copy.problem = str(e)

    def _copy(self, old_id: int, new_id: int, ids: HistogramIds, count: int) -> bool:
        """Copy the histograms that TiDB lacks, and return whether the backup has analyzed ones."""
        histograms = [e for e in self._saved.rows(HISTOGRAMS, old_id) if _key_of(e) in ids]
        formats = {each["stats_ver"] for each in histograms} - {0}
        meta = next(self._saved.rows(META, old_id), None) if formats else None
        if meta is None:
            return False
        marks = self._version_columns
        with self._sql.transaction() as transaction:
            # ANALYZE takes the same lock. What it or an earlier run has written is kept.
            transaction.rows(f"SELECT 1 FROM mysql.{META} WHERE table_id = {new_id} FOR UPDATE")
            present = transaction.rows(
                f"SELECT is_index, hist_id, stats_ver FROM mysql.{HISTOGRAMS} "
                f"WHERE table_id = {new_id} AND stats_ver > 0 FOR UPDATE"
            )
            kept = {(int(is_index), int(id)) for is_index, id, _ in present}
            ids = {key: id for key, id in ids.items() if (key[0], id) not in kept}
            is_needed = any(each["stats_ver"] and _key_of(each) in ids for each in histograms)
            # The histograms of a table must have one format.
            if not is_needed or any(int(each[2]) not in formats for each in present):
                return True
            for name in (each for each in COLUMNS if each not in (HISTOGRAMS, META)):
                for statement in _inserts(name, self._saved.rows(name, old_id), new_id, ids):
                    transaction.run(statement)
            # TiDB servers overlook a version that is more than a few seconds old at its commit.
            version = self._tso()
            dated = (each | {"version": version} for each in histograms)
            for statement in _inserts(HISTOGRAMS, dated, new_id, ids):
                transaction.run(statement)
            modified = meta["modify_count"] + abs(count - meta["count"])
            values = dict.fromkeys(marks, version) | {"count": count, "modify_count": modified}
            own = ", ".join(f"{column} = {value}" for column, value in values.items())
            transaction.run(
                f"INSERT INTO mysql.{META} SET table_id = {new_id}, {own} "
                f"ON DUPLICATE KEY UPDATE {own}"
            )
            transaction.commit()
        return True

    @cached_property
    def _version_columns(self) -> tuple[str, ...]:
        """The columns of `stats_meta` that must change to make TiDB reload the histograms."""
        has_mark = self._sql.rows(f"SHOW COLUMNS FROM mysql.{META} LIKE '{_RELOAD_MARK}'")
        return ("version", _RELOAD_MARK) if has_mark else ("version",)


def _histogram_ids(old: Table, new: Table) -> HistogramIds:
    ids = {(0, old_id): new_id for old_id, new_id in column_ids(old, new).items()}
    pairs = ((each, same_index(each, new)) for each in old.indexes)
    return ids | {(1, each.id): other.id for each, other in pairs if other is not None}


def _key_of(row: Row) -> tuple[int, int]:
    return row["is_index"], row["hist_id"]


def _inserts(name: str, rows: Iterable[Row], table_id: int, ids: HistogramIds) -> Iterator[str]:
    """Yield the statements that insert the rows about the histograms `ids` under their new IDs."""
    columns = COLUMNS[name]
    head = f"INSERT INTO mysql.{name} ({', '.join(f'`{each}`' for each in columns)}) VALUES "
    # TiDB gives a new table empty histograms, a moment after it is created.
    updates = ", ".join(f"`{each}` = VALUES(`{each}`)" for each in columns if each not in KEY)
    tail = f" ON DUPLICATE KEY UPDATE {updates}"
    values: list[str] = []
    size = 0
    for row in rows:
        if (new_id := ids.get(_key_of(row))) is None:
            continue
        moved = row | {"table_id": table_id, "hist_id": new_id}
        text = f"({', '.join(_literal(moved[each]) for each in columns)})"
        if values and size + len(text) > _STATEMENT_BYTES:
            yield head + ",".join(values) + tail
            values, size = [], 0
        values.append(text)
        size += len(text)
    if values:
        yield head + ",".join(values) + tail


def _literal(value: float | bytes | None) -> str:
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    return "NULL" if value is None else repr(value)
