"""Makes every TiDB server use the reverted rows of the system tables that it keeps in memory.

FLUSH PRIVILEGES notifies all servers through PD. ADMIN RELOAD affects only the server that runs it.
The others poll for bindings with a newer `update_time`, so they see neither an old row that has
returned nor a row that is gone.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from bkctl.clients.sql import SqlClient, SqlError, StatementRejectedError
from bkctl.errors import ClusterError, UsageError
from bkctl.history.undo.accounts import ACCOUNT_COLUMNS
from bkctl.history.undo.steps import UndoPlan

_FLUSH = "FLUSH PRIVILEGES"
RELOADS = {
    **dict.fromkeys(ACCOUNT_COLUMNS, _FLUSH),
    "mysql.bind_info": "ADMIN RELOAD BINDINGS",
    "mysql.expr_pushdown_blacklist": "ADMIN RELOAD EXPR_PUSHDOWN_BLACKLIST",
    "mysql.opt_rule_blacklist": "ADMIN RELOAD OPT_RULE_BLACKLIST",
}
"""The system tables of which TiDB uses a copy in memory, and the statement that renews it."""

_SERVERS = "SELECT ddl_id, ip, port FROM information_schema.tidb_servers_info"


def is_per_server(statement: str) -> bool:
    """Return whether one of `RELOADS` affects only the server that runs it."""
    return statement != _FLUSH


def reload_tables(sql: SqlClient, plan: UndoPlan) -> None:
    """Make TiDB reload the system tables that were reverted; record failures in the plan."""
    # Privileges come last, because the old ones may not let this user log in to the other servers.
    for table, statement in sorted(plan.reloads.items(), key=lambda each: each[1] == _FLUSH):
        try:
            sql.rows(statement)
            failures = list(_run_on_all(sql, statement)) if is_per_server(statement) else []
        except StatementRejectedError as e:
            failures = [f"{' on every server' * is_per_server(statement)} ({e})"]
        advice = f"TiDB does not use the reverted rows until you run {statement}"
        plan.remaining += [(table, advice + each) for each in failures]
    plan.reloads.clear()


def _run_on_all(sql: SqlClient, statement: str) -> Iterator[str]:
    """Run a statement on each server if there are several; yield where and why that failed."""
    servers = sql.rows(_SERVERS)
    for id, host, port in servers if len(servers) > 1 else ():
        if not host:
            yield f" on the server with the DDL ID {id} (TiDB does not show its address)"
            continue
        try:
            with SqlClient(replace(sql.server, host=host, port=int(port))) as other:
                if any(each[0] == id for each in other.rows(_SERVERS)):
                    other.rows(statement)
                else:
                    yield f" on {host}:{port} (from here, that address leads to another cluster)"
        except SqlError as e:
            yield f" on {host}:{port} ({e})"
        except (ClusterError, UsageError) as e:
            # The message has advice on --tidb, which does not name this server.
            why = "the login failed" if isinstance(e, UsageError) else "it cannot be reached"
            yield f" on {host}:{port} ({why})"
