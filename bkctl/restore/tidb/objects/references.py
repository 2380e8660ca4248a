"""Decides which foreign keys the restored tables get, and checks those that join them to live ones.

    child      parent      the foreign key is
    restored   restored    added; both are as of one time
    restored   live        added, and the child's rows without a parent (orphans) are counted
    a copy     live        left out, because it would block the application's deletes or follow them
    live       restored    in place already; orphans are counted, and their IDs are never reused

A copy is a table that is restored under another name. If it replaces a table, it takes over that
table's live parents.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.pd import PdClient
from bkctl.clients.sql import SqlClient, StatementRejectedError
from bkctl.restore.cluster.checks.preflight import Reader
from bkctl.restore.tidb.loading.load import LAYOUT
from bkctl.restore.tidb.model import Orphans
from bkctl.restore.tidb.objects.create_tables import NewTables, folded
from bkctl.restore.tidb.objects.next_ids import largest_id
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.session import RestoreSession
from bkctl.tidb.rewrite.rename_rules import TableName, shown_name
from bkctl.tidb.schema.allocators import auto_random_mask
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.ingest_record import REPLACED_SUFFIX
from bkctl.tidb.schema.meta_reader import Needed, SchemaReader, TableInfo
from bkctl.tidb.schema.partial_indexes import ignoring, without_partial_indexes
from bkctl.tidb.schema.repair_statements import orphans_query
from bkctl.tidb.schema.table_info import Column, ForeignKey, Name, Table, read_foreign_keys
from bkctl.user_data import private

_UNKNOWN_COLUMN = 1054
_PARTIAL_INDEXES = (
    "SELECT DISTINCT key_name, predicate FROM information_schema.tidb_indexes "
    "WHERE table_schema = %s AND table_name = %s AND is_visible = 'YES' AND predicate != ''"
)


class Reference(Struct, frozen=True):
    """A foreign key of the table `child`, with the final names of both tables."""

    child: TableName
    key: ForeignKey
    parent: TableName

    def describe(self) -> str:
        """Name the foreign key and its parent, for a note about the child."""
        return f"foreign key {private(ascii(self.key.name.text))} to {shown_name(self.parent)}"

    def columns_for(self, parent_column: Column) -> Iterator[str]:
        """Yield the child's quoted columns that hold values of a column of the parent."""
        for own, referred in zip(self.key.cols or (), self.key.ref_cols or (), strict=False):
            if referred.folded == parent_column.name.folded:
                yield quoted(own.text)


class OwnKey(Struct, frozen=True):
    """A foreign key in the backup of the restored table `table`.

    `left_out` is the reason why it is not added, or empty.
    """

    table: ChosenTable
    reference: Reference
    left_out: str = ""


def plan_own_keys(tables: NewTables, *, will_enforce: bool) -> list[OwnKey]:
    """Return the restored tables' foreign keys, each with the table that it is to refer to.

    `will_enforce` means that the cluster enforces new foreign keys.
    """
    restored = {folded(each.old_name): each for each in tables.remaining}
    keys = [
        (each, key, (key.database.text or each.old_name[0], key.table.text))
        for each in tables.remaining
        for key in each.foreign_keys
    ]
    live = tables.existing(name for each, _, parent in keys for name in (each.old_name, parent))
    live -= {folded(each.new_name) for each in tables.remaining}
    found = []
    for each, key, parent in keys:
        # A table under its own name belongs to the live parent, and not to a copy of that.
        own = restored.get(folded(parent))
        if own is not None and own.is_copy and not each.is_copy and folded(parent) in live:
            own = None
        planned = OwnKey(
            each, Reference(each.new_name, key, parent if own is None else own.new_name)
        )
        is_beside_original = own is not None and not own.is_copy and folded(each.old_name) in live
        if own is None and folded(parent) not in live:
            planned = replace(planned, left_out="the referenced table does not exist")
        elif each.is_copy and (own is None or is_beside_original):
            why = "it would block deletes from that table, or let them change this copy"
            planned = replace(planned, left_out=why)
        elif will_enforce and not key.is_enforced:
            why = "it was never enforced, and this TiDB would enforce it"
            planned = replace(planned, left_out=why)
        if own is None and (former := _former_parent(tables, each, key)):
            planned = OwnKey(each, Reference(each.new_name, key, former))
        found.append(planned)
    return found


def _former_parent(tables: NewTables, each: ChosenTable, key: ForeignKey) -> TableName | None:
    """Return the parent that the same enforced key has in the table which a copy replaces."""
    for own in former_keys(tables, each, key) if each.is_copy else ():
        if not REPLACED_SUFFIX.search(own.table.text):
            return own.database.text, own.table.text
    return None


def former_keys(tables: NewTables, each: ChosenTable, key: ForeignKey) -> list[ForeignKey]:
    """Return the enforced keys of a replaced table that stand for the backup's `key`."""
    old = tables.replaced.get(each.new_name)
    found = (
        own
        for own in (*(old.foreign_keys if old else ()), *tables.pending_keys.get(each.new_name, ()))
        if own.is_enforced and (own.cols, own.ref_cols) == (key.cols, key.ref_cols)
        if own.name.folded == key.name.folded or own.table.folded == key.table.folded
    )
    return sorted(found, key=lambda own: own.name.folded != key.name.folded)


def find_live_children(pd: PdClient, restored: Sequence[ChosenTable]) -> list[Reference]:
    """Return the foreign keys by which the cluster's other tables refer to `restored` tables."""
    names = {folded(each.new_name): each.new_name for each in restored}
    schemas = SchemaReader(Reader(LAYOUT, pd, pd.tso()).pairs)
    needed = Needed(table=lambda database, table, stored: b'"ref_table"' in stored)
    return [
        replace(each, parent=names[folded(each.parent)])
        for table in schemas.all_tables(needed, keep_unreadable=True)
        if not table.problem and folded((table.database.name, table.name)) not in names
        for each in references_of(table)
        if folded(each.parent) in names
    ]


def references_of(table: TableInfo) -> Iterator[Reference]:
    """Yield the foreign keys of a table in the cluster."""
    database = table.database.name
    for key in read_foreign_keys(table):
        parent = key.database.text or database, key.table.text
        yield Reference((database, table.name), key, parent)


def above_children(
    sql: SqlClient, name: str, table: Table, children: Collection[Reference]
) -> Table:
    """Return a table's definition with its ID counters raised above the IDs in live `children`.

    `name` is the restored table. Its own IDs are ignored: no new row can adopt their children, and
    they are above the counter only if that was lowered with FORCE.
    """
    parent = name + without_partial_indexes(table)

    def highest(query: str) -> int:
        # A foreign key of TiDB 6.5 can join columns of any type.
        return max((int(each) for (each,) in sql.rows(query) if str(each).isdecimal()), default=0)

    def next_after(column: Column, next_id: int, counted: Callable[[str], str] = str) -> int:
        key = quoted(column.name.text)
        for each in children:
            for own in each.columns_for(column):
                not_null = each.key.cols if len(each.key.cols or ()) == 1 else ()
                child = quoted(*each.child) + _index_hint(sql, each.child, not_null)
                # This can scan a live table. It has no deadline: a reused ID would adopt old rows.
                query = f"SELECT LOW_PRIORITY MAX({counted(own)}) FROM {child}"
                used, of_parent = highest(query), f"SELECT MAX({counted(key)}) FROM {parent}"
                if used and next_id <= used <= highest(of_parent):
                    used = highest(f"{query} WHERE {own} NOT IN (SELECT {key} FROM {parent})")
                next_id = max(next_id, used + 1) if used else next_id
        return next_id

    if (column := table.auto_increment_column) is not None:
        next_id = min(next_after(column, table.auto_inc_id), largest_id(table))
        table = replace(table, auto_inc_id=next_id)
    if table.auto_random_bits:
        mask, recorded = auto_random_mask(table), table.auto_rand_id
        next_id = next_after(
            table.primary_columns[0], recorded, lambda value: f"GREATEST({value}, 0) & {mask}"
        )
        table = replace(table, auto_rand_id=max(recorded, min(next_id, mask)))
    return table


def references_to_live_parents(tables: NewTables) -> list[Reference]:
    """Return the foreign keys that refer from restored tables, other than copies, to live ones."""
    restored = {each.new_name for each in tables.remaining}
    keys = plan_own_keys(tables, will_enforce=False)
    return [e.reference for e in keys if not e.left_out and e.reference.parent not in restored]


def count_orphans(
    sql: RestoreSession, reference: Reference, tables: NewTables, deadline: float
) -> Orphans:
    """Count the rows that a foreign key finds no parent for, until a `time.monotonic` deadline."""
    current = {each.new_name: tables.temporary_name(each) for each in tables.unpublished}
    child, parent = reference.child, reference.parent
    names = current.get(child, child), current.get(parent, parent)
    hints = (
        _index_hint(sql, names[0], reference.key.cols),
        _index_hint(sql, names[1], reference.key.ref_cols),
    )
    query = orphans_query(reference.key, *names, hints)
    found = Orphans(
        shown_name(child),
        private(reference.key.name.text),
        shown_name(parent),
        private(orphans_query(reference.key, child, parent, hints)),
    )
    try:
        counted = sql.rows_until(deadline, query)
    except StatementRejectedError as e:
        return replace(found, obstacle=str(e))
    return replace(found, rows=next((int(count) for (count,) in counted), None))


def _index_hint(sql: SqlClient, table: TableName, not_null: Sequence[Name] | None) -> str:
    """Return the hint that keeps a query for values in some columns from partial indexes."""
    try:
        indexes = [(name, condition) for name, condition in sql.rows(_PARTIAL_INDEXES, *table)]
    except StatementRejectedError as e:
        if e.code != _UNKNOWN_COLUMN:
            raise
        return ""  # This TiDB has no partial indexes.
    return ignoring(indexes, {each.folded for each in not_null or ()})
