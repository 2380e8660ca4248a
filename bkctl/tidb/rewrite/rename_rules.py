"""New names for databases and tables of a backup, as `--rename` has them.

shop.orders=shop.orders_old    a table
shop=shop_old                  a database, with its tables that have no new name of their own
`a.b`.c=d.c                    names with a dot or an = in them, in backquotes
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from msgspec import Struct

from bkctl.errors import UsageError

_NAME = r"(?:`(?:[^`]|``)+`|[^`.=]+)"
_RULE = re.compile(rf"({_NAME})(?:\.({_NAME}))?=({_NAME})(?:\.({_NAME}))?")
_MAX_LENGTH = 64
# A text, which stays as it is, or a table's name behind its database's.
_REFERENCE = re.compile(r"'(?:[^'\\]|\\.|'')*'|`((?:[^`]|``)+)`\.`((?:[^`]|``)+)`", re.DOTALL)

TableName = tuple[str, str]
"""A table's database, and its own name."""


class Renames(Struct, frozen=True):
    """By names in small letters: those of databases, and those of tables."""

    databases: Mapping[str, str]
    tables: Mapping[TableName, TableName]

    @classmethod
    def parse(cls, texts: Iterable[str]) -> Renames:
        """Read what `--rename` was given; UsageError for what is none."""
        databases: dict[str, str] = {}
        tables: dict[TableName, TableName] = {}
        for text in texts:
            match = _RULE.fullmatch(text)
            names = [_plain(each) for each in match.groups()] if match else []
            if not names or (names[1] == "") != (names[3] == ""):
                raise UsageError(f"--rename {text!a}: write db.table=db.new, or db=new")
            if any(len(each) > _MAX_LENGTH for each in names):
                raise UsageError(f"--rename {text!a}: names have {_MAX_LENGTH} characters at most")
            database, table, new_database, new_table = names
            is_known = (
                (database.lower(), table.lower()) in tables
                if table
                else database.lower() in databases
            )
            if is_known:
                raise UsageError(f"--rename {text!a}: has another new name already")
            if table:
                tables[database.lower(), table.lower()] = (new_database, new_table)
            else:
                databases[database.lower()] = new_database
        return cls(databases, tables)

    def of(self, database: str, table: str) -> TableName:
        """What a table is to be called."""
        found = self.tables.get((database.lower(), table.lower()))
        return found or (self.databases.get(database.lower(), database), table)

    def check_used(self, tables: Iterable[TableName]) -> None:
        """Raise UsageError for a new name of what is not among the tables, or the same for two."""
        there = {(database.lower(), table.lower()) for database, table in tables}
        databases = {database for database, _ in there}
        for name in self.tables:
            if name not in there:
                raise UsageError(f"--rename {'.'.join(name)}: no such table is to be restored")
        for database in self.databases:
            if database not in databases:
                raise UsageError(f"--rename {database}: no table of it is to be restored")
        seen: set[TableName] = set()
        for name in there:
            new = self.of(*name)
            folded = (new[0].lower(), new[1].lower())
            if folded in seen:
                raise UsageError(f"--rename: several tables would be called {'.'.join(new)}")
            seen.add(folded)


def with_new_names(statement: str, names: Mapping[TableName, TableName]) -> str:
    """A part of a statement, as TiDB stores it, with new names of tables; `names` as in Renames."""

    def renamed(match: re.Match[str]) -> str:
        if match[1] is None:
            return match[0]
        name = (_undoubled(match[1]).lower(), _undoubled(match[2]).lower())
        if name not in names:
            return match[0]
        return ".".join("`" + each.replace("`", "``") + "`" for each in names[name])

    return _REFERENCE.sub(renamed, statement)


def _plain(name: str | None) -> str:
    name = name or ""
    return _undoubled(name[1:-1]) if name.startswith("`") else name


def _undoubled(name: str) -> str:
    return name.replace("``", "`")
