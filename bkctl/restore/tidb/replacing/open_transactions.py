"""Waits for the transactions that have used the old tables of a swap, or their live children.

TiDB applies a DDL statement at once, and then waits for the transactions that have used its tables.
Nothing could follow a RENAME TABLE meanwhile, so a statement that changes nothing waits first.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from bkctl.clients.sql import SqlClient
from bkctl.codec.tso import compose, format_ts
from bkctl.errors import BkctlError
from bkctl.restore.tidb.replacing.cached_tables import uncache
from bkctl.restore.tidb.session import Watcher, sql_phase
from bkctl.restore.tidb.steps.job import Job
from bkctl.tidb.rewrite.rename_rules import TableName, shown_name
from bkctl.tidb.schema.ddl import quoted, string_literal
from bkctl.tidb.schema.table_info import Table
from bkctl.user_data import private
from bkctl.verdict.notice import routine

_LONG_SECONDS, _MOST_ROUNDS = 3, 3
# Its START_TIME is in the server's time zone, but its ID is the start timestamp.
_TRANSACTIONS = (
    "SELECT id, session_id, user, instance, related_table_ids "
    "FROM information_schema.cluster_tidb_trx WHERE id < %s"
)


@contextmanager
def without_transactions(job: Job, tables: Mapping[TableName, Table]) -> Iterator[None]:
    """Run the block when no older transaction has the `tables`. Name those that delay either."""
    if not tables:
        yield
        return
    names, told = {str(table.id): name for name, table in tables.items()}, set[object]()

    def name_sessions() -> None:
        with suppress(BkctlError), SqlClient(job.sql.server) as other:  # It is tried again.
            found = other.rows(_TRANSACTIONS, job.pd.tso() - compose(_LONG_SECONDS * 1000))
            for start_ts, session, user, server, ids in found:
                held = next((names[e] for e in str(ids).split(",") if e in names), None)
                if held and start_ts not in told:
                    told.add(start_ts)
                    job.warn(
                        routine(
                            f"the restore waits for session {session} of {private(str(user))} on "
                            f"{server}, whose transaction has used {shown_name(held)} and began at "
                            f"{format_ts(int(start_ts))}. To end it, run: KILL {session}"
                        )
                    )

    with Watcher(name_sessions, _LONG_SECONDS):
        name_sessions()
        # A live table should lose its cache as late as possible.
        ordered = sorted(tables.items(), key=lambda each: bool(each[1].cache_table_status))
        for number in range(_MOST_ROUNDS):  # Others can begin during a long wait.
            known = len(told)
            for name, table in ordered:
                comment = string_literal(table.comment)
                with sql_phase(f"TiDB is waiting for the open transactions on {shown_name(name)}"):
                    if table.cache_table_status and not number:
                        uncache(job, name, table.id)
                    job.sql.rows(f"ALTER TABLE {quoted(*name)} COMMENT = {comment}")
            if len(told) == known:
                break
        yield
