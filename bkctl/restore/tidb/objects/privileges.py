"""Checks before the load that the SQL user can create everything that a restore selects."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from bkctl.clients.sql import SqlClient, StatementRejectedError
from bkctl.errors import UsageError
from bkctl.restore.tidb.objects.create_tables import NewTables
from bkctl.restore.tidb.objects.publish_tables import enforces_foreign_keys
from bkctl.restore.tidb.objects.references import plan_own_keys
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.ddl import quoted
from bkctl.user_data import private
from bkctl.verdict.notice import Notify, routine

FOR_TABLES = ("CREATE", "ALTER", "DROP", "SELECT", "INSERT")
_NAME = r"(\*|`(?:[^`]|``)*`|[^.\s]+)"
_GRANT = re.compile(rf"GRANT (.+?) ON {_NAME}\.{_NAME} TO ", re.DOTALL)
_WILDCARDS = {"%": ".*", "_": "."}


def check_grants(
    sql: SqlClient, tables: NewTables, warn: Notify, others: Iterable[tuple[str, TableName]] = ()
) -> None:
    """Raise UsageError if SHOW GRANTS, which includes the active roles, lacks a privilege.

    `others` are the further privileges that --replace needs, each with its table.
    """
    try:
        rows = sql.rows("SHOW GRANTS")
    except StatementRejectedError as e:  # as with skip-grant-table
        warn(
            routine(f"cannot check the SQL user's privileges, so they are assumed to suffice: {e}")
        )
        return
    grants = [found for (text,) in rows if (found := _GRANT.match(str(text)))]
    missing: dict[str, set[str]] = {}
    for privilege, name in {*_needed(sql, tables), *others} if grants else ():
        if not any(_gives(each, privilege, name) for each in grants):
            missing.setdefault(name[0], set()).add(privilege)
    if missing:
        lacks = (
            f"{', '.join(sorted(own))} ON {private(quoted(db))}.*"
            for db, own in sorted(missing.items())
        )
        raise UsageError(
            f"cannot restore: the SQL user lacks the privileges {' and '.join(lacks)}. Grant them, "
            "or specify another user with --tidb-user"
        )


def _needed(sql: SqlClient, tables: NewTables) -> Iterator[tuple[str, TableName]]:
    for name, old in tables.replaced.items():
        yield "ALTER" if old.sequence else "DROP", name
    for each in tables.remaining:
        if each.has_rows:  # No grant for a single table can name the temporary one.
            yield from ((privilege, (each.new_name[0], "")) for privilege in FOR_TABLES)
        else:
            yield "CREATE VIEW" if each.table.view else "CREATE", each.new_name
    if any(each.foreign_keys for each in tables.remaining):
        for key in plan_own_keys(tables, will_enforce=enforces_foreign_keys(sql)):
            if not key.left_out:
                yield "REFERENCES", key.reference.parent


def _gives(grant: re.Match[str], privilege: str, name: TableName) -> bool:
    database, table = (e[1:-1].replace("``", "`") if e[0] == "`" else e for e in grant.groups()[1:])
    pattern = re.sub(r"\\?(.)", lambda m: _WILDCARDS.get(m[0]) or re.escape(m[1]), database)
    return (
        not {privilege, "ALL PRIVILEGES"}.isdisjoint(e.strip() for e in grant[1].upper().split(","))
        and (database == "*" or bool(re.fullmatch(pattern, name[0], re.IGNORECASE)))
        and table.lower() in ("*", name[1].lower())
    )
