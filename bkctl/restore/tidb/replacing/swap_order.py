"""Decides which tables `restore --replace` swaps together, and in which order a statement has them.

TiDB applies a RENAME TABLE of many tables as one change of the schema. For each parent that gets
another name, and not only another database, it rewrites the enforced foreign keys of the children
that the parent had before the statement. It keeps those children in memory, and stores them all
again with each further parent. So a child that is renamed between two parents gets its old name
back, unless it is a parent too, which refreshes its copy. Tables that are no parents therefore come
first among the new ones.

Source: onRenameTables in TiDB's ddl/table.go, which is the same here from 6.5 to 8.5.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from bkctl.restore.tidb.objects.create_tables import folded
from bkctl.restore.tidb.objects.references import Reference
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.schema.ddl import quoted

Move = tuple[TableName, TableName]


def connected(tables: Sequence[ChosenTable], keys: Iterable[Reference]) -> list[list[ChosenTable]]:
    """Divide `tables` into the groups that the foreign `keys` among them connect."""
    groups = {folded(each.new_name): [each] for each in tables}
    for key in keys:
        first, second = groups.get(folded(key.child)), groups.get(folded(key.parent))
        if first and second and first is not second:
            smaller, larger = sorted((first, second), key=len)
            larger += smaller
            groups.update((folded(each.new_name), larger) for each in smaller)
    return list({id(group): group for group in groups.values()}.values())


def swap_statement(old: Iterable[Move], new: Iterable[Move], parents: Collection[TableName]) -> str:
    """Return the statement that moves the `old` tables aside, and the `new` ones into place.

    `parents` has the folded names of the tables to which an enforced foreign key refers.
    """
    moves = *old, *sorted(new, key=lambda move: folded(move[0]) in parents)
    return f"RENAME TABLE {', '.join(f'{quoted(*name)} TO {quoted(*to)}' for name, to in moves)}"
