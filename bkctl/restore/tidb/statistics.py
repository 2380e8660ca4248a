"""Gives TiDB's optimizer the statistics of a restored table, which it otherwise takes for empty."""

from __future__ import annotations

from collections.abc import Callable

from bkctl.clients.sql import SqlClient, StatementRejectedError
from bkctl.restore.tidb.progress import TableProgress
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.table_info import Table

MOST_ANALYZED_BYTES = 16 << 30

# With all rows counted as modified, the table is due for TiDB's automatic analysis.
_SET_COUNT = (
    "INSERT INTO mysql.stats_meta (version, table_id, count, modify_count) "
    "VALUES (%s, %s, %s, %s) ON DUPLICATE KEY UPDATE version = VALUES(version), "
    "count = VALUES(count), modify_count = VALUES(modify_count)"
)


def set_statistics(
    sql: SqlClient, name: str, table: Table, record: TableProgress, tso: Callable[[], int]
) -> str:
    """Analyze the table with the quoted `name`, or else set its row count.

    Return "" if it was analyzed, and otherwise a message on what TiDB lacks, and why.
    """
    why = f"it is larger than {MOST_ANALYZED_BYTES >> 30} GiB"
    if record.size <= MOST_ANALYZED_BYTES:
        # TiDB 8.3 and later analyze only the columns that queries have used, and a new table has
        # had no queries. Version 1 of the statistics rejects the clause.
        for columns in (" ALL COLUMNS", ""):
            try:
                sql.rows(f"ANALYZE TABLE {name}{columns}")
                return ""
            except StatementRejectedError as e:
                why = str(e)
    try:
        sql.rows(_SET_COUNT, tso(), table.id, record.rows, record.rows)
        for each in table.partitions:
            query = f"SELECT COUNT(*) FROM {name} PARTITION ({quoted(each.name.text)})"
            rows = int(sql.rows(query)[0][0])
            sql.rows(_SET_COUNT, tso(), each.id, rows, rows)
    except StatementRejectedError as e:
        return f"the table was not analyzed ({why}), and its row count was not set ({e})"
    return f"the table has its row count, but was not analyzed ({why})"
