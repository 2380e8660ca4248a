"""Find out whether the DEFINER of a view can read its tables, and do without one that cannot.

TiDB creates a view with any definer, and checks that account's privileges at each query. If it is
missing or lacks one, nobody can read the view. With SQL SECURITY INVOKER, those can who may read
its tables anyway. So nobody gains a privilege, as they would if another account became the definer.

Source: BuildDataSourceFromView in TiDB's planner.
"""

from __future__ import annotations

from msgspec.structs import replace

from bkctl.tidb.accounts.model import AccountName
from bkctl.tidb.schema.ddl import create_statement
from bkctl.tidb.schema.table_info import Table

INVALID_VIEW = 1356
"""The error of a query of such a view, and of a CREATE VIEW that reads it."""
_INVOKER = 1


def needed_definer(table: Table) -> AccountName | None:
    """Return the account with whose privileges a view reads its tables, if there is one."""
    if table.view is None or table.view.definer is None or table.view.security == _INVOKER:
        return None
    return AccountName(*table.view.definer.account)


def trial_query(name: str) -> str:
    """Return a query that checks the definer of the view with a quoted `name`, and has no rows."""
    return f"SELECT 1 FROM {name} LIMIT 0"


def replace_view(table: Table, name: str, *, as_invoker: bool = False) -> str:
    """Return the CREATE OR REPLACE of a view; `name` must already be quoted."""
    if as_invoker and table.view is not None:
        table = replace(table, view=replace(table.view, security=_INVOKER))
    return create_statement(table, name).replace("CREATE", "CREATE OR REPLACE", 1)


def describe_invoker(definer: str) -> str:
    """Return why a view has SQL SECURITY INVOKER, and what follows from that."""
    return (
        f"its definer {definer} is missing or cannot read its tables, so it has SQL SECURITY "
        "INVOKER, and serves only users who can read them"
    )
