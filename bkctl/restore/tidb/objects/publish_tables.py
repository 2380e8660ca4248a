"""Gives the checked tables of a restore their final names, and adds foreign keys and views."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence

from bkctl.clients.sql import SqlClient, StatementRejectedError
from bkctl.restore.left_sql import LeftSql, Phase
from bkctl.restore.tidb.objects.create_tables import NewTables, folded
from bkctl.restore.tidb.objects.create_views import create_views
from bkctl.restore.tidb.objects.references import former_keys, plan_own_keys
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.tidb.accounts.model import AccountName
from bkctl.tidb.schema.ddl import add_foreign_key, quoted
from bkctl.tidb.schema.table_info import ForeignKey, Index, Name, Table
from bkctl.user_data import private

ENABLE_CHECKS = "SET GLOBAL tidb_enable_check_constraint = ON"

# A missing privilege ends the restore, so that it can be granted before --resume.
DENIED = (1044, 1142, 1227, 8121)
# TiDB stores the definitions of a statement's tables in one entry, of at most 6 MiB by default.
_MOST_RENAMED, _MOST_RENAMED_BYTES = 200, 1 << 20


def publish(
    sql: SqlClient,
    tables: NewTables,
    checked: Sequence[ChosenTable],
    accounts: Collection[AccountName],
    *,
    is_replicated: bool,
) -> list[str]:
    """Rename the `checked` tables, add the foreign keys, and create the views.

    An earlier run's work is skipped. Foreign keys are added after the last RENAME, so that they
    are independent of how the tables are divided into statements. Return a message for each
    foreign key that the source enforced, and that this TiDB rejects or ignores, and for each that a
    replaced table enforced, and that is left out. Add those of `create_views`, for the `accounts`.
    """
    named = tables.in_place | tables.published.keys()
    waiting = [each for each in checked if each.new_name not in named]
    # A changefeed fails at a statement that renames tables with and without a unique key.
    for batch in batches(
        waiting, lambda e: e.definition_size, 1 if is_replicated else _MOST_RENAMED
    ):
        renames = (f"{quoted(*tables.temporary_name(e))} TO {quoted(*e.new_name)}" for e in batch)
        sql.rows(f"RENAME TABLE {', '.join(renames)}")
    names = {*tables.published, *(each.new_name for each in checked)}
    finished = [each for each in tables.remaining if each.new_name in names or not each.has_rows]
    lost = []
    for each, note, is_lost in _add_foreign_keys(sql, tables, finished):
        tables.notes[each.new_name].append(note)
        if is_lost:
            lost.append(f"table {each.display_name}: {note}")
    lost += create_views(sql, tables, accounts)
    tables.drop_unused_databases()
    return lost


def describe_lost_checks(tables: NewTables, each: ChosenTable, created: Table) -> Iterator[str]:
    """Yield a message if TiDB has `created` a table without its enforced CHECK constraints."""
    name = quoted(*each.new_name)
    statements = [
        f"ALTER TABLE {name} ADD CONSTRAINT {quoted(one.name.text)} CHECK ({one.expr_string})"
        for one in each.table.constraints
        if one.enforced
    ]
    if statements and not created.constraints:
        lost = f"table {each.display_name}: TiDB has discarded its CHECK constraints"
        when = f"{lost}. In TiDB 7.2 or later, run:"
        _defer(tables, when, ENABLE_CHECKS, *statements)
        yield f"{when} {ENABLE_CHECKS}; {private('; '.join(statements))}"


def _defer(tables: NewTables, when: str, *statements: str) -> None:
    tables.left_sql.append(LeftSql(Phase.REPAIR, statements, when, is_deferred=True))


def batches[T](
    tables: Sequence[T],
    size_of: Callable[[T], int],
    most: int,
    most_bytes: int | None = None,
) -> Iterator[list[T]]:
    """Divide tables into groups of up to `most` that fit into one DDL job."""
    batch: list[T] = []
    size, most_bytes = 0, most_bytes or _MOST_RENAMED_BYTES
    for each in tables:
        if batch and (len(batch) == most or size + size_of(each) > most_bytes):
            yield batch
            batch, size = [], 0
        batch.append(each)
        size += size_of(each)
    if batch:
        yield batch


def enforces_foreign_keys(sql: SqlClient) -> bool:
    """Return whether TiDB enforces the foreign keys that are added now."""
    setting = sql.rows("SHOW GLOBAL VARIABLES LIKE 'tidb_enable_foreign_key'")
    return bool(setting) and str(setting[0][1]).upper() in ("ON", "1")


def _add_foreign_keys(
    sql: SqlClient, tables: NewTables, children: Sequence[ChosenTable]
) -> Iterator[tuple[ChosenTable, str, bool]]:
    """Add the foreign keys of the restored tables.

    Yield a note for each foreign key that is omitted, is not enforced, or adds an index, and
    whether its table has lost a protection.
    """
    if not any(each.foreign_keys for each in children):
        return
    will_enforce, names = enforces_foreign_keys(sql), {each.new_name for each in children}
    keys = [
        e for e in plan_own_keys(tables, will_enforce=will_enforce) if e.table.new_name in names
    ]
    existing = tables.existing(own.reference.parent for own in keys)
    for own in keys:
        each, key, what = own.table, own.reference.key, own.reference.describe()
        statement = add_foreign_key(key, quoted(*each.new_name), quoted(*own.reference.parent))
        if folded(own.reference.parent) not in existing:
            why = "the referenced table does not exist"
            yield each, f"{what} is left out: {why}", bool(former_keys(tables, each, key))
        elif own.left_out:
            when = f"{what} is left out: {own.left_out}; to enforce it, run:"
            _defer(tables, when, statement)
            yield each, f"{when} {private(statement)}", bool(former_keys(tables, each, key))
        else:
            try:
                if not has_key(tables.published.get(each.new_name), key):
                    sql.rows(statement)
            except StatementRejectedError as e:
                if e.code in DENIED:
                    raise
                when = f"{what} is left out: {e}; when that is fixed, run:"
                _defer(tables, when, statement)
                yield each, f"{when} {private(statement)}", key.is_enforced
                continue
            if key.is_enforced and not will_enforce:
                why = "tidb_enable_foreign_key is not ON; turn it on, drop the key, and run"
                when = f"{what} is not enforced: {why}:"
                _defer(tables, when, statement)
                yield each, f"{when} {private(statement)}", True
            if not has_index_on(each.table, key.cols):
                yield each, f"{what} now has an index, which the original table did not have", False


def has_key(table: Table | None, key: ForeignKey) -> bool:
    """Return whether a table exists, and has a foreign key with the name of `key`."""
    return table is not None and any(e.name.folded == key.name.folded for e in table.foreign_keys)


def has_index_on(table: Table, names: Sequence[Name] | None) -> bool:
    """Return whether an index starts with the complete columns of a foreign key.

    If none does, ALTER TABLE adds one with the foreign key. CREATE TABLE does not if the key is not
    enforced, as in TiDB 6.5, or if its column is the clustered integer primary key.
    """
    wanted, columns = [each.folded for each in names or ()], table.cols or []

    def covers(index: Index) -> bool:
        parts = index.columns[: len(wanted)]
        return [each.name.folded for each in parts] == wanted and all(
            each.length == -1 or each.length >= columns[each.offset].type.length for each in parts
        )

    return any(map(covers, table.indexes))
