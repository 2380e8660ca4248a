"""Gives each restored table the best statistics that are quick to get.

A table is analyzed if there is time. Otherwise it gets the statistics in the backup, or else only
its row count, without which TiDB's optimizer takes it for empty.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec import Struct

from bkctl.clients.sql import StatementRejectedError
from bkctl.restore.tidb.backed_up_tables import BackedUpTables
from bkctl.restore.tidb.complete_tables import analyze, count_partitions
from bkctl.restore.tidb.copy_statistics import StatisticsCopier, StatisticsCopy
from bkctl.restore.tidb.create_tables import NewTables
from bkctl.restore.tidb.progress import TableProgress
from bkctl.restore.tidb.select_tables import ChosenTable
from bkctl.restore.tidb.session import LimitError, RestoreSession, sql_phase
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.table_info import Table
from bkctl.user_data import private
from bkctl.verdict.notice import routine

# With all rows counted as modified, the table is due for TiDB's automatic analysis.
_SET_COUNT = (
    "INSERT INTO mysql.stats_meta (version, table_id, count, modify_count) "
    "VALUES (%s, %s, %s, %s) ON DUPLICATE KEY UPDATE version = VALUES(version), "
    "count = VALUES(count), modify_count = VALUES(modify_count)"
)


class _Unanalyzed(Struct):
    """A table that was not analyzed, and `why`. `failure` says why it lacks a row count."""

    chosen: ChosenTable
    why: str
    copy: StatisticsCopy
    failure: str = ""


def set_statistics(
    sql: RestoreSession,
    source: BackedUpTables,
    tables: NewTables,
    finished: Mapping[TableName, tuple[Table, TableProgress]],
    tso: Callable[[], int],
    deadline: float,
) -> None:
    """Set the statistics of the `finished` tables, and add a note to those not analyzed.

    ANALYZE takes the smallest tables first, and stops at the `deadline`.
    """
    chosen = [each for each in tables.with_rows if each.new_name in finished]
    whys = []
    for each in sorted(chosen, key=lambda e: finished[e.new_name][1].size):
        name, size = quoted(*tables.temporary_name(each)), finished[each.new_name][1].size
        with sql_phase(f"TiDB is analyzing {each.display_name}"):
            if why := analyze(sql, name, size, deadline):
                whys.append((each, name, why))
    left = []
    for each, name, why in reversed(whys):
        table, record = finished[each.new_name]
        counts = {table.id: record.rows}
        left.append(_Unanalyzed(each, why, StatisticsCopy(each.table, table, counts)))
        try:
            with sql_phase(f"TiDB is counting the rows of {each.display_name}"):
                counts.update(count_partitions(sql, name, table))
        except (StatementRejectedError, LimitError) as e:
            left[-1].failure = e.problem
    # The counts are written afterwards, because they would start TiDB's automatic analysis.
    with sql_phase("setting the statistics of the tables that were not analyzed"):
        copier = StatisticsCopier(sql, source.statistics, tso)
        copier.run([one.copy for one in left if source.is_whole(one.chosen)])
        for one in left:
            try:
                for id, rows in one.copy.counts.items():
                    if id not in one.copy.done:
                        sql.rows(_SET_COUNT, tso(), id, rows, rows)
            except (StatementRejectedError, LimitError) as e:
                one.failure = e.problem
            # With the row count, TiDB analyzes the table by itself.
            note = _describe(one)
            tables.notes[one.chosen.new_name].append(note if one.failure else routine(note))


def _describe(table: _Unanalyzed) -> str:
    """Return the note on which statistics a table has, and how to get those that it lacks."""
    copy, why = table.copy, table.why
    lacks = any(rows and id not in copy.done for id, rows in copy.counts.items())
    if table.failure:
        note = (
            f"the table was not analyzed ({why}), and its row count was not set ({table.failure})"
        )
    elif not copy.done:
        note = f"the table has its row count, but was not analyzed ({why})"
    elif lacks:
        note = f"the table was not analyzed ({why}), and has only a part of its statistics"
    else:
        return f"the table was not analyzed ({why}), and has the statistics from the backup"
    if copy.problem:
        note += f"; copying the statistics from the backup stopped ({copy.problem})"
    return f"{note}; run: ANALYZE TABLE {private(quoted(*table.chosen.new_name))}"
