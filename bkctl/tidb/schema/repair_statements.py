"""Generate the SQL that makes a table's indexes and ID counters agree with its rows.

ADMIN RECOVER INDEX adds missing entries and ADMIN CLEANUP INDEX removes those without a row, but
neither corrects an entry whose row has other values or is in another partition. Such an index is
replaced. The new index is built before the old one is dropped, because a foreign key may need it,
and so that duplicate rows stop the statements while the table still has its definition.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import count

from msgspec import Struct
from msgspec.structs import replace

from bkctl.tidb.schema.allocators import UNSHARDED_BITS, auto_random_mask, row_id_mask
from bkctl.tidb.schema.counters import MAX_SIGNED
from bkctl.tidb.schema.ddl import index_definition, string_literal
from bkctl.tidb.schema.identifiers import quoted
from bkctl.tidb.schema.table_info import Column, ForeignKey, Index, Name, Table

_TEMPORARY = "bkctl_rebuilt"


class Rebuild(Struct, frozen=True):
    """A plan to rebuild `indexes` in order, with the SQL statements to run before and after."""

    before: tuple[str, ...]
    indexes: tuple[Index, ...]
    after: tuple[str, ...]


def stored_indexes(table: Table) -> list[Index]:
    """Return the indexes that have entries in TiKV.

    REORGANIZE PARTITION can leave entries of a clustered primary key, which TiDB never uses.
    """
    return [
        each
        for each in table.indexes
        if not each.is_columnar and not (each.is_primary and table.is_clustered)
    ]


def can_recover(table: Table, index: Index) -> bool:
    """Return whether ADMIN RECOVER and ADMIN CLEANUP handle an index in all TiDB versions."""
    is_generated = any(each.generated_expr_string for each in _columns(table, index))
    # After br restore, a global index has all its keys, but with the old partition IDs.
    is_special = is_generated or index.condition or index.is_global
    # TiDB 8.5 panics in ADMIN RECOVER INDEX for some clustered keys that are not one integer.
    return not (is_special or table.is_common_handle)


def plan_rebuild(table: Table, name: str, indexes: Sequence[Index]) -> Rebuild:
    """Return a plan to rebuild `indexes` of the table `name`, which is already quoted."""
    before, after = list[str](), list[str]()
    if indexes and table.cache_table_status:
        before.append(f"ALTER TABLE {name} NOCACHE")
        after.append(f"ALTER TABLE {name} CACHE")
    unique = [each for each in stored_indexes(table) if each.is_unique]
    invisible = [each for each in unique if each.is_invisible]
    if invisible and not table.is_clustered and any(each.is_unique for each in indexes):
        # Without a primary key, the first unique index takes its place and must be visible. All
        # unique indexes are replaced, so that they keep their order.
        alter = [f"ALTER TABLE {name} ALTER INDEX {quoted(each.name.text)}" for each in invisible]
        before += (f"{each} VISIBLE" for each in alter)
        after[:0] = (f"{each} INVISIBLE" for each in alter)
        others = [each for each in indexes if not each.is_unique]
        indexes = [*(replace(each, is_invisible=False) for each in unique), *others]
    if any(each.is_primary for each in indexes):
        before.append("SET SESSION sql_require_primary_key = OFF")
    return Rebuild(tuple(before), tuple(indexes), tuple(after))


def rebuild_statements(table: Table, name: str, indexes: Sequence[Index]) -> list[str]:
    """Return all statements that rebuild `indexes` of the table `name`, which is already quoted."""
    plan = plan_rebuild(table, name, indexes)
    replacing = (each for index in plan.indexes for each in replace_index(table, name, index))
    return [*plan.before, *replacing, *plan.after]


def replace_index(table: Table, name: str, index: Index) -> list[str]:
    """Return the SQL statements that rebuild `index` on the table `name`, which is already quoted.

    Only the statements that add an index can fail on duplicate rows.
    """
    alter, own = f"ALTER TABLE {name}", quoted(index.name.text)
    if is_expression(table, index):
        # No foreign key can need it, and older versions do not rename its hidden columns.
        return [f"{alter} DROP INDEX {own}", add_index(table, name, index)]
    free = free_index_name(table)
    stand_in = replace(index, name=Name(free), is_primary=False)
    if index.is_primary:
        last = [add_index(table, name, index), f"{alter} DROP INDEX {quoted(free)}"]
    else:
        last = [f"{alter} RENAME INDEX {quoted(free)} TO {own}"]
    return [add_index(table, name, stand_in), f"{alter} DROP INDEX {own}", *last]


def add_index(table: Table, name: str, index: Index) -> str:
    """Return the statement that adds an index, without comments, which some clients remove."""
    plain = replace(index, is_global=False, is_invisible=False)
    clause = index_definition(table, plain).removesuffix(" /*T![clustered_index] NONCLUSTERED */")
    options = (" INVISIBLE" * index.is_invisible) + (" GLOBAL" * index.is_global)
    return f"ALTER TABLE {name} ADD {clause}{options}"


def is_expression(table: Table, index: Index) -> bool:
    """Return whether an index has an expression among its parts."""
    return any(each.hidden for each in _columns(table, index))


def free_index_name(table: Table) -> str:
    """Return a name that no index of the table has."""
    taken = {each.name.folded for each in table.index_info or ()}
    names = (f"{_TEMPORARY}{number or ''}" for number in count())
    return next(each for each in names if each not in taken)


def duplicates_query(table: Table, name: str, index: Index) -> str:
    """Return a query that lists the duplicate values that violate the unique index `index`."""
    parts = []
    for part, column in zip(index.columns, _columns(table, index), strict=True):
        text = f"({column.generated_expr_string})" if column.hidden else quoted(column.name.text)
        parts.append(text if part.length == -1 else f"LEFT({text}, {part.length})")
    # TiDB would not even read the rows for groups that a unique index says have one row each.
    listed = ", ".join(f"COALESCE({each})" for each in parts)
    known = " AND ".join(f"{each} IS NOT NULL" for each in parts)
    known += f" AND ({index.condition})" if index.condition else ""
    places = ", ".join(str(n + 1) for n in range(len(parts)))
    return (
        f"SELECT {listed}, COUNT(*) FROM {name} USE INDEX () WHERE {known} "
        f"GROUP BY {places} HAVING COUNT(*) > 1"
    )


def raise_counter_statements(table: Table, name: str) -> Iterator[str]:
    """Yield statements that raise a table's ID counters above the IDs in its rows.

    They cannot raise a row ID counter that is separate from AUTO_INCREMENT (AUTO_ID_CACHE=1).
    """
    used = []
    if (column := table.auto_increment_column) is not None:
        used.append(_highest(quoted(column.name.text)))
    if not table.is_clustered and table.auto_id_cache != 1:
        row_id = _highest("_tidb_rowid", row_id_mask(table, table.auto_inc_id))
        if used:  # A large AUTO_INCREMENT value takes the row IDs with it.
            large = _highest("_tidb_rowid", row_id_mask(table, MAX_SIGNED))
            row_id = f"IF({used[0]} < {1 << UNSHARDED_BITS}, {row_id}, {large})"
        used.append(row_id)
    if used:
        yield from _raise_option(name, "AUTO_INCREMENT", used)
    if table.auto_random_bits:
        counter = _highest(quoted(table.primary_columns[0].name.text), auto_random_mask(table))
        yield from _raise_option(name, "AUTO_RANDOM_BASE", [counter])


def printable_statements(statement: str) -> list[str]:
    """Return SQL that is equivalent to `statement`, but has only printable characters.

    Simply escaping characters for the terminal would change a name or an index's expression.
    """
    if statement.isprintable():
        return [statement]
    return [
        f"SET @bkctl_text = _utf8mb4 x'{statement.encode(errors='replace').hex()}'",
        "PREPARE bkctl_text FROM @bkctl_text",
        "EXECUTE bkctl_text",
    ]


def _highest(column: str, mask: int | None = None) -> str:
    value = column if mask is None else f"GREATEST({column}, 0) & {mask}"
    return f"COALESCE(MAX({value}), 0)"


def _raise_option(name: str, option: str, used: Sequence[str]) -> Iterator[str]:
    alter = string_literal(f"ALTER TABLE {name} {option} = ")
    yield (
        f"SET @bkctl = (SELECT CONCAT({alter}, GREATEST({', '.join(used)}, 0) + 1) "
        f"FROM {name} USE INDEX ())"
    )
    yield "PREPARE bkctl FROM @bkctl"
    yield "EXECUTE bkctl"


def _columns(table: Table, index: Index) -> list[Column]:
    return [(table.cols or [])[each.offset] for each in index.columns]


def orphans_query(
    key: ForeignKey,
    child: tuple[str, str],
    parent: tuple[str, str],
    hints: tuple[str, str] = ("", ""),
) -> str:
    """Return the query that counts a foreign key's orphans, with the two tables' index hints."""
    pairs = [
        (f"c.{quoted(own.text)}", f"p.{quoted(referred.text)}")
        for own, referred in zip(key.cols or (), key.ref_cols or (), strict=False)
    ]
    known = "".join(f"{own} IS NOT NULL AND " for own, _ in pairs)
    equal = " AND ".join(f"{referred} = {own}" for own, referred in pairs)
    return (
        f"SELECT LOW_PRIORITY COUNT(*) FROM {quoted(*child)} c{hints[0]} WHERE {known}NOT "
        f"EXISTS (SELECT 1 FROM {quoted(*parent)} p{hints[1]} WHERE {equal})"
    )
