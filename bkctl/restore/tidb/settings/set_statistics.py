"""Gives each restored table the best statistics that are quick to get.

A small table is analyzed. A large one gets the statistics in the backup, because ANALYZE costs more
than its load. If the one fails, the other is tried. The last resort is the row count, without which
TiDB's optimizer takes the table for empty.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence

from msgspec import Struct

from bkctl.clients.sql import StatementRejectedError
from bkctl.codec.text.size import format_size
from bkctl.restore.left_sql import LeftSql, Phase
from bkctl.restore.tidb.complete_tables import analyze, count_partitions
from bkctl.restore.tidb.objects.backed_up_tables import BackedUpTables
from bkctl.restore.tidb.objects.create_tables import NewTables
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.progress import TableProgress
from bkctl.restore.tidb.session import LimitError, RestoreSession, sql_phase
from bkctl.restore.tidb.settings.copy_statistics import StatisticsCopier, StatisticsCopy
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.table_info import Table
from bkctl.user_data import private
from bkctl.verdict.notice import routine

LARGE_BYTES = 64 << 20

# With all rows counted as modified, the table is due for TiDB's automatic analysis.
_SET_COUNT = (
    "INSERT INTO mysql.stats_meta (version, table_id, count, modify_count) "
    "VALUES (%s, %s, %s, %s) ON DUPLICATE KEY UPDATE version = VALUES(version), "
    "count = VALUES(count), modify_count = VALUES(modify_count)"
)


class _Unanalyzed(Struct):
    """A table that was not analyzed. `failure` says why it lacks a row count."""

    chosen: ChosenTable
    copy: StatisticsCopy
    failure: str = ""

    @property
    def lacks_statistics(self) -> bool:
        return any(rows and id not in self.copy.done for id, rows in self.copy.counts.items())


def set_statistics(
    sql: RestoreSession,
    source: BackedUpTables,
    tables: NewTables,
    finished: Mapping[TableName, tuple[Table, TableProgress]],
    tso: Callable[[], int],
    seconds: float,
) -> None:
    """Set the statistics of the `finished` tables, and add a note to those not analyzed.

    ANALYZE takes the smallest tables first, and stops after `seconds`.
    """
    chosen = [each for each in tables.with_rows if each.new_name in finished]
    chosen.sort(key=lambda each: finished[each.new_name][1].size)
    copier, left = StatisticsCopier(sql, source.statistics, tso), dict[TableName, _Unanalyzed]()

    def copy(some: Sequence[ChosenTable]) -> None:
        for each in some:
            table, record = finished[each.new_name]
            counts, name = {table.id: record.rows}, quoted(*tables.temporary_name(each))
            own = left[each.new_name] = _Unanalyzed(each, StatisticsCopy(each.table, table, counts))
            try:
                with sql_phase(f"TiDB is counting the rows of {each.display_name}"):
                    counts.update(count_partitions(sql, name, table))
            except (StatementRejectedError, LimitError) as e:
                own.failure = e.problem
        with sql_phase("copying the statistics from the backup"):
            copier.run([left[e.new_name].copy for e in reversed(some) if source.is_whole(e)])

    copy([each for each in chosen if finished[each.new_name][1].size > LARGE_BYTES])
    whys, deadline = dict[TableName, str](), time.monotonic() + seconds
    for each in chosen:
        name, size = quoted(*tables.temporary_name(each)), finished[each.new_name][1].size
        if (own := left.get(each.new_name)) and not (own.failure or own.lacks_statistics):
            whys[each.new_name] = f"it is larger than {format_size(LARGE_BYTES)}"
            continue
        with sql_phase(f"TiDB is analyzing {each.display_name}"):
            if why := analyze(sql, name, size, deadline):
                whys[each.new_name] = why
    copy([each for each in chosen if each.new_name in whys and each.new_name not in left])
    # The counts are written afterwards, because they would start TiDB's automatic analysis.
    with sql_phase("setting the statistics of the tables that were not analyzed"):
        for table_name, why in whys.items():
            one = left[table_name]
            try:
                for id, rows in one.copy.counts.items():
                    if id not in one.copy.done:
                        sql.rows(_SET_COUNT, tso(), id, rows, rows)
            except (StatementRejectedError, LimitError) as e:
                one.failure = e.problem
            # With the row count, TiDB analyzes the table by itself.
            note = _describe(one, why)
            tables.notes[one.chosen.new_name].append(note if one.failure else routine(note))
            if one.failure or not one.copy.done or one.lacks_statistics:
                statement = f"ANALYZE TABLE {quoted(*one.chosen.new_name)}"
                finished[table_name][1].omitted += (LeftSql(Phase.STATISTICS, (statement,)),)


def _describe(table: _Unanalyzed, why: str) -> str:
    """Return the note on which statistics a table has, and how to get those that it lacks."""
    copy = table.copy
    if table.failure:
        note = (
            f"the table was not analyzed ({why}), and its row count was not set ({table.failure})"
        )
    elif not copy.done:
        note = f"the table has its row count, but was not analyzed ({why})"
    elif table.lacks_statistics:
        note = f"the table was not analyzed ({why}), and has only a part of its statistics"
    else:
        return f"the table was not analyzed ({why}), and has the statistics from the backup"
    if copy.problem:
        note += f"; copying the statistics from the backup stopped ({copy.problem})"
    return f"{note}; run: ANALYZE TABLE {private(quoted(*table.chosen.new_name))}"
