"""Parses keys that are written with table names, in the form in which bkctl prints them.

    shop.orders             the start of the table
    shop.orders_r625        a row; in a partition, shop.orders/p2023_r625
    shop.orders_r_0380…     a row whose clustered primary key is not an integer
    shop.orders:by_day      the start of an index; encoded values (_0380…) may follow

Names are case-insensitive, as in TiDB.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.meta_reader import Needed, SchemaReader, TableInfo
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import RECORD_SIZE, parse_written, part_of, table_prefix
from bkctl.user_data import private

_HANDLE_SIZE = 8
_MAX_NAME = 64
_MARKS = frozenset({"", "_", ":"})


class _Meaning(Struct, frozen=True):
    """A key that the user typed, such as `shop.orders_r7`, matched to one table that it may mean.

    Table names can contain dots and underscores, so the same text can match several tables.

    Fields:
    - `id`: the ID of the matched table or partition.
    - `rest`: the text after the table or partition name, such as `_r7`.
    - `written`: the key with numeric IDs in place of names, such as `t100_r7`.
    - `raw_key`: the key's bytes, or None if the text is not a valid key of this table.
    """

    table: TableInfo
    id: int
    rest: str
    written: str
    raw_key: bytes | None


class NamedKeys:
    """Resolves keys written with table names, such as `shop.orders_r625`, to raw user keys."""

    def __init__(self, tables: Iterable[TableInfo]) -> None:
        self.tables = tuple(tables)

    @classmethod
    def read(cls, schemas: SchemaReader, texts: Sequence[str]) -> NamedKeys:
        """Load the table schemas needed to resolve the table names in the keys `texts`.

        Raise UsageError if the data has no TiDB schemas.
        """
        if not schemas.databases:
            raise UsageError(
                "cannot look up a table name: the data has no TiDB schemas. Write the key with a "
                "table ID, such as t100_r500, or see --key-format for keys written as text"
            )
        return cls(schemas.all_tables(Needed.for_filter(filter_for(texts))))

    def key(self, text: str) -> bytes:
        """Convert a key written with a table name, such as `shop.orders_r625`, to a raw user key.

        Raise UsageError if the text is invalid or matches several tables.
        """
        meanings = list(self._meanings(text))
        found = [each for each in meanings if each.raw_key is not None]
        if len(found) > 1:  # a.b.c is table b.c of a, or table c of a.b
            keys_with_table_ids = " or ".join(each.written for each in found)
            raise UsageError(
                f"{private(ascii(text))} is not a unique key, because it matches several tables; "
                f"write {keys_with_table_ids}"
            )
        for each in found or meanings:
            if each.rest.startswith("_r"):
                _check_row(text, each)
        if not found or found[0].raw_key is None:
            raise UsageError(
                f"{private(ascii(text))} is not a key of any known table; write a table as "
                "DATABASE.TABLE, or its row with the ID 7 as DATABASE.TABLE_r7"
            )
        return found[0].raw_key

    def key_range(self, text: str) -> tuple[bytes, bytes] | None:
        """Return the key range of the table, table rows (`_r`) or index that `text` names.

        Return None if the text names something else, such as a single row. Raise UsageError for a
        table whose partitions are not adjacent in the key space.
        """
        for each in self._meanings(text):
            if each.raw_key is not None and (part := part_of(each.raw_key)) is not None:
                if each.raw_key == part.prefix:
                    return part.prefix, part.end
            elif not each.rest:
                return _span(text, each)
        return None

    def _meanings(self, text: str) -> Iterator[_Meaning]:
        for table in self.tables:
            for table_id, name in table.physical_names.items():
                rest = _strip_name(name, text)
                if rest is not None and rest[:1] in _MARKS:  # otherwise the name continues
                    written = f"t{table_id}{_with_number(table, rest)}"
                    yield _Meaning(table, table_id, rest, written, parse_written(written))


def may_be_in(database: str, texts: Sequence[str]) -> bool:
    """Return whether any of the user-written keys `texts` may name a table in `database`.

    This is the case if the key starts with the database's name and a dot, as in `shop.orders_r7`.
    """
    return any(_strip_name(f"{database}.", text) is not None for text in texts)


def filter_for(texts: Sequence[str]) -> TableFilter:
    """Return a filter that selects at least the tables that the keys `texts` may name."""
    rules = [
        quoted(text[:dot], text[dot + 1 : end])
        for text in texts
        for dot in range(1, min(len(text), _MAX_NAME + 1))
        if text[dot] == "."
        for end in range(dot + 2, min(len(text), dot + 1 + _MAX_NAME) + 1)
        if text[end : end + 1] in (*_MARKS, "/")
    ]
    return TableFilter.parse(rules)


def _strip_name(name: str, text: str) -> str | None:
    """Remove the prefix `name` from `text`, ignoring case; return None if it has no such prefix."""
    return text[len(name) :] if text[: len(name)].lower() == name.lower() else None


def _with_number(table: TableInfo, rest: str) -> str:
    """Replace the index name in a key that the user typed with the index ID.

    `rest` is the part of the key after the table name. For example, `:by_day` from
    `shop.orders:by_day` becomes `_i2` if that index has ID 2. Other text is returned unchanged.
    """
    if rest.startswith(":"):
        # If both `by` and `by_day` match, prefer the longer name.
        for index in sorted(table.indexes, key=lambda each: len(each.name), reverse=True):
            tail = _strip_name(index.name, rest[1:])
            if tail is not None and tail[:1] in ("", "_"):
                return f"_i{index.id}{tail}"
    return rest


def _span(text: str, meaning: _Meaning) -> tuple[bytes, bytes]:
    """Return the start and end key of the table or partition that the user named in `text`.

    `meaning` has the table and the ID found for that name. The range of a table covers all of its
    partitions; raise UsageError if other data may lie between them.
    """
    table = meaning.table
    ids = sorted(table.physical_ids) if meaning.id == table.id else [meaning.id]
    if ids[-1] - ids[0] >= len(ids):
        raise UsageError(
            f"{private(ascii(text))} is not a single range of keys, because other data is stored "
            "between the table's partitions; take one of them, "
            f"{private(ascii(_first_partition(table)))} for example"
        )
    return table_prefix(ids[0]), table_prefix(ids[-1] + 1)


def _check_row(text: str, meaning: _Meaning) -> None:
    """Raise UsageError if the form of a row key does not match the table's definition."""
    table, key = meaning.table, meaning.raw_key
    if meaning.id == table.id and table.partitions:
        raise UsageError(
            f"{private(ascii(text))} is not a valid row key, because the table's rows are in "
            "partitions; take one of them, "
            f"{private(ascii(_first_partition(table) + meaning.rest))} for example"
        )
    has_number = key is None or len(key) == RECORD_SIZE + _HANDLE_SIZE
    if has_number and table.document.get("is_common_handle"):
        raise UsageError(
            f"{private(ascii(text))} is not a valid row key, because the table's primary key is "
            "clustered and not an integer; write the key as bkctl scan shows it, such as "
            "db.table_r_0161"
        )


def _first_partition(table: TableInfo) -> str:
    return f"{table.full_name}/{table.partitions[0].name}"
