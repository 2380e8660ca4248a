"""Creates the views of a restore, so that they can be read even if their definers are missing."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from bkctl.clients.sql import SqlClient, StatementRejectedError
from bkctl.restore.left_sql import LeftSql, Phase
from bkctl.restore.tidb.objects.create_tables import NewTables
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.tidb.accounts.model import AccountName
from bkctl.tidb.accounts.renamed_grants import is_like
from bkctl.tidb.accounts.view_definers import (
    INVALID_VIEW,
    describe_invoker,
    needed_definer,
    replace_view,
    trial_query,
)
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.ddl import create_statement, quoted
from bkctl.user_data import private
from bkctl.verdict.notice import routine


def create_views(
    sql: SqlClient, tables: NewTables, accounts: Collection[AccountName]
) -> Iterator[str]:
    """Create the views, and yield a message for each that has lost its definer's privileges.

    The command restores the `accounts` afterwards. Their views do without them only until all views
    exist, because TiDB creates no view on one that cannot be read.
    """
    views = _Views(sql, tables)
    for each, definer in reversed(views.create()):
        statement = replace_view(each.table, quoted(*each.new_name))
        is_coming = any(e.user == definer.user and is_like(e.host, definer.host) for e in accounts)
        if is_coming and not _is_invalid(sql, statement):
            continue
        note = describe_invoker(private(definer))
        when = f"view {each.display_name}: {note}. When the definer can read them, run"
        tables.left_sql.append(LeftSql(Phase.REPAIR, (statement,), f"{when}:", is_deferred=True))
        old = tables.replaced.get(each.new_name)
        if old is not None and needed_definer(old) is None:  # No user loses the view.
            tables.notes[each.new_name].append(routine(note))
        else:
            tables.notes[each.new_name].append(note)
            yield f"{when} its statement in the saved SQL"
    yield from views.failures.values()


class _Views:
    """Creates views. `failures` has a message for each whose definer could not be checked."""

    def __init__(self, sql: SqlClient, tables: NewTables) -> None:
        self._sql, self._tables = sql, tables
        self._invokers: dict[TableName, tuple[ChosenTable, AccountName]] = {}
        self.failures: dict[TableName, str] = {}

    def create(self) -> list[tuple[ChosenTable, AccountName]]:
        """Create the views in several rounds, because a view can read another view.

        Return those that have become SQL SECURITY INVOKER, in that order, with their definers.
        """
        tables, created = self._tables, list[ChosenTable]()
        # An earlier run may have ended between a view and the check of its definer.
        waiting = [
            each
            for each in tables.remaining
            if each.table.view is not None
            and (each.new_name not in tables.published or needed_definer(each.table))
        ]
        while waiting:
            failed = []
            for each in waiting:
                exists = each.new_name in tables.replaced or each.new_name in tables.published
                write = replace_view if exists else create_statement
                try:
                    self._sql.rows(write(each.table, quoted(*each.new_name)))
                except StatementRejectedError as e:
                    # A missing privilege ends the restore, so that it can be granted.
                    if "CREATE VIEW command" in str(e):
                        raise
                    failed.append((each, e))
                else:
                    created.append(each)
                    self._check_definer(each)
            if len(failed) == len(waiting):
                for each, error in failed:
                    reason = f"TiDB rejects the view: {error}; restore it with the tables it reads"
                    tables.leave_out(each, reason)
                break
            waiting = [each for each, _ in failed]
        # A view that was checked early may have read the views that others have replaced since.
        for each in created if tables.replaced else ():
            self._check_definer(each)
        return list(self._invokers.values())

    def _check_definer(self, each: ChosenTable) -> None:
        name, definer = quoted(*each.new_name), needed_definer(each.table)
        if definer is None:
            return
        try:
            if _is_invalid(self._sql, trial_query(name)):
                self._sql.rows(replace_view(each.table, name, as_invoker=True))
                self._invokers[each.new_name] = each, definer
        except StatementRejectedError as e:
            self.failures[each.new_name] = f"view {each.display_name} may be unreadable: {e}"


def _is_invalid(sql: SqlClient, statement: str) -> bool:
    """Run a statement, and return whether TiDB rejects it for a view that cannot be read."""
    try:
        sql.rows(statement)
    except StatementRejectedError as e:
        if e.code != INVALID_VIEW:
            raise
        return True
    return False
