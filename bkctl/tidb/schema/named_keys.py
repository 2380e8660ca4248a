"""Keys of tables as people write them, by names: what bkctl shows is read back.

    shop.orders             where the table begins
    shop.orders_r625        a row; of a partition shop.orders/p2023_r625
    shop.orders_r_0380…     a row whose clustered key is no whole number
    shop.orders:by_day      where an index begins; behind it may be _0380…

Letters of names may be of either case, as TiDB has it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct

from bkctl.errors import UsageError
from bkctl.tidb.schema.meta_reader import SchemaReader, TableInfo
from bkctl.tidb.tablecodec import RECORD_SIZE, parse_written, part_of, table_prefix

_HANDLE_SIZE = 8
_MARKS = frozenset({"", "_", ":"})


class _Meaning(Struct, frozen=True):
    """A table, or partition, whose name a text begins with, and what is behind that.

    `written` is the same with the table's number, `raw_key` None if it is no key.
    """

    table: TableInfo
    id: int
    rest: str
    written: str
    raw_key: bytes | None


class NamedKeys:
    """Reads keys by the names of some tables."""

    def __init__(self, tables: Iterable[TableInfo]) -> None:
        self.tables = tuple(tables)

    @classmethod
    def read(cls, schemas: SchemaReader, texts: Sequence[str]) -> NamedKeys:
        """What reads these texts; only tables are read that they can be about.

        Raises UsageError where there are no schemas.
        """
        if not schemas.databases:
            raise UsageError(
                "there are no schemas of TiDB here, so tables have no names; write t100_r500, or "
                "see --key-format for keys written as text"
            )
        found = (each for each in schemas.databases if may_be_in(each.name, texts))
        return cls(table for database in found for table in schemas.tables(database))

    def key(self, text: str) -> bytes:
        """The raw user key that is written so; UsageError for none, or for several."""
        meanings = list(self._meanings(text))
        found = [each for each in meanings if each.raw_key is not None]
        if len(found) > 1:  # a.b.c is b.c of a, or c of a.b
            shown = " or ".join(each.written for each in found)
            raise UsageError(f"{text!a} is no key of one table alone; write {shown}")
        for each in found or meanings:
            if each.rest.startswith("_r"):
                _check_row(text, each)
        if not found or found[0].raw_key is None:
            raise UsageError(f"{text!a} is no key of a table there; write db.table or db.table_r7")
        return found[0].raw_key

    def whole(self, text: str) -> tuple[bytes, bytes] | None:
        """All keys of the table, its rows (`_r`) or the index that is named so; None for any other.

        Raises UsageError for a table whose partitions do not lie side by side.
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
                rest = _behind(name, text)
                if rest is not None and rest[:1] in _MARKS:  # more letters are another name
                    written = f"t{table_id}{_with_number(table, rest)}"
                    yield _Meaning(table, table_id, rest, written, parse_written(written))


def may_be_in(database: str, texts: Sequence[str]) -> bool:
    """Whether one of the texts may begin with the name of a table in a database."""
    return any(_behind(f"{database}.", text) is not None for text in texts)


def _behind(name: str, text: str) -> str | None:
    """What follows a name that the text begins with, in letters of any case; None without it."""
    return text[len(name) :] if text[: len(name)].lower() == name.lower() else None


def _with_number(table: TableInfo, rest: str) -> str:
    """What stands behind the name of a table, with the number of an index for its name."""
    if rest.startswith(":"):
        # Of by and by_day, the longer one is meant.
        for index in sorted(table.indexes, key=lambda each: len(each.name), reverse=True):
            tail = _behind(index.name, rest[1:])
            if tail is not None and tail[:1] in ("", "_"):
                return f"_i{index.id}{tail}"
    return rest


def _span(text: str, meaning: _Meaning) -> tuple[bytes, bytes]:
    """The keys of a partition, or of a table with all its partitions."""
    table = meaning.table
    ids = sorted(table.physical_ids) if meaning.id == table.id else [meaning.id]
    if ids[-1] - ids[0] >= len(ids):
        raise UsageError(
            f"{text!a} is no single range of keys, as others lie between those of its partitions; "
            f"take one of them, {_first_part(table)!a}"
        )
    return table_prefix(ids[0]), table_prefix(ids[-1] + 1)


def _check_row(text: str, meaning: _Meaning) -> None:
    """Raise UsageError where the table has no rows with such keys."""
    table, key = meaning.table, meaning.raw_key
    if meaning.id == table.id and table.partitions:
        raise UsageError(
            f"{text!a} is no row's key, as that table's rows are in partitions; take one of them, "
            f"{_first_part(table) + meaning.rest!a}"
        )
    has_number = key is None or len(key) == RECORD_SIZE + _HANDLE_SIZE
    if has_number and table.document.get("is_common_handle"):
        raise UsageError(
            f"{text!a} is no row's key, as that table's primary key is clustered and no whole "
            "number; write the row as bkctl scan shows it, like db.table_r_0161"
        )


def _first_part(table: TableInfo) -> str:
    return f"{table.full_name}/{table.partitions[0].name}"
