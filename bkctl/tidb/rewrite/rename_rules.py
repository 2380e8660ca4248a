"""Parses and applies the `--rename` rules for databases and tables.

shop.orders=shop.orders_old    rename a table
shop=shop_old                  rename a database; a rule for one of its tables takes precedence
`a.b`.c=d.c                    names that contain a dot or = go in backquotes
"""

from __future__ import annotations

import re
from collections.abc import Collection, Container, Iterable, Mapping
from itertools import count

from msgspec import Struct

from bkctl.errors import Advice, UsageError
from bkctl.tidb.schema.identifiers import quoted
from bkctl.user_data import private

_NAME = r"(?:`(?:[^`]|``)+`|[^`.=]+)"
_RULE = re.compile(rf"({_NAME})(?:\.({_NAME}))?=({_NAME})(?:\.({_NAME}))?")
_MAX_LENGTH = 64
_MOST_RULES = 10
# Matches a string literal, which is left unchanged, or a qualified table name.
_REFERENCE = re.compile(r"'(?:[^'\\]|\\.|'')*'|`((?:[^`]|``)+)`\.`((?:[^`]|``)+)`", re.DOTALL)

TableName = tuple[str, str]
"""A database name and a table name."""


def shown_name(name: TableName) -> str:
    """Return `database.table` for a message, marked as user data."""
    return private(".".join(name))


class Renames(Struct, frozen=True):
    """The new names of databases and tables, keyed by their old names in lower case."""

    databases: Mapping[str, str]
    tables: Mapping[TableName, TableName]

    @classmethod
    def parse(cls, texts: Iterable[str]) -> Renames:
        """Parse the arguments of `--rename`; raise UsageError for an invalid or duplicate rule."""
        databases: dict[str, str] = {}
        tables: dict[TableName, TableName] = {}
        for text in texts:
            match = _RULE.fullmatch(text)
            names = [_plain(each) for each in match.groups()] if match else []
            if not names or (names[1] == "") != (names[3] == ""):
                raise UsageError(
                    f"--rename {private(ascii(text))}: invalid rule; write db.table=db.new for a "
                    "table, or db=new for a database"
                )
            if any(len(each) > _MAX_LENGTH for each in names):
                raise UsageError(
                    f"--rename {private(ascii(text))}: names can have {_MAX_LENGTH} characters at "
                    "most; choose a shorter database or table name"
                )
            database, table, new_database, new_table = names
            is_known = (
                (database.lower(), table.lower()) in tables
                if table
                else database.lower() in databases
            )
            if is_known:
                raise UsageError(
                    f"--rename {private(ascii(text))}: an earlier --rename already renames this "
                    "table or database; remove one of the two"
                )
            if table:
                tables[database.lower(), table.lower()] = (new_database, new_table)
            else:
                databases[database.lower()] = new_database
        return cls(databases, tables)

    def of(self, database: str, table: str) -> TableName:
        """Return a table's database and table name after the `--rename` rules are applied."""
        found = self.tables.get((database.lower(), table.lower()))
        return found or (self.databases.get(database.lower(), database), table)

    def limited_to(self, tables: Iterable[TableName]) -> Renames:
        """Return only the rules that match one of `tables`."""
        selected = set(map(_folded, tables))
        databases = {database for database, _ in selected}
        return Renames(
            {name: new for name, new in self.databases.items() if name in databases},
            {name: new for name, new in self.tables.items() if name in selected},
        )

    def check_used(self, tables: Iterable[TableName]) -> None:
        """Raise UsageError if a rule matches none of `tables`, or two tables get the same name."""
        selected = {(database.lower(), table.lower()) for database, table in tables}
        databases = {database for database, _ in selected}
        for name in self.tables:
            if name not in selected:
                raise UsageError(
                    f"--rename {private('.'.join(name))}: no such table is among the tables "
                    "selected for restore; check the name and --filter"
                )
        for database in self.databases:
            if database not in databases:
                raise UsageError(
                    f"--rename {private(database)}: no table of this database is selected for "
                    "restore; check the name and --filter"
                )
        seen: set[TableName] = set()
        for name in selected:
            new = self.of(*name)
            folded = (new[0].lower(), new[1].lower())
            if folded in seen:
                raise UsageError(
                    f"--rename: several tables would be called {private('.'.join(new))}; choose "
                    "distinct new names"
                )
            seen.add(folded)


def renaming(
    tables: Iterable[TableName],
    suffix: str,
    taken: Container[TableName] = (),
    given: Renames | None = None,
    others: Collection[TableName] = (),
) -> Advice:
    """Return the advice to restore `tables` as copies, whose lower-case names are not `taken`.

    In both, an empty table name stands for a database. Many tables are renamed by their databases,
    which keeps the command short. The advice replaces the `given` rules, if any, and keeps the
    names that they give the `others`.
    """
    names, old = list(tables), given or Renames({}, {})
    databases, own = dict(old.databases), dict(old.tables)
    if len(names) > _MOST_RULES + len(others):
        whole = dict.fromkeys(database.lower() for database, _ in names)
        own = {name: new for name, new in own.items() if name[0] not in whole}
        own |= {_folded(each): old.of(*each) for each in others if each[0].lower() in whole}
        names = [(each, "") for each in whole]
    for name in names:
        database, table = old.of(*name)
        stem = (table or database)[: _MAX_LENGTH - len(suffix) - 4]
        if _folded((database, table)) != _folded(name):
            stem = stem.rstrip("0123456789").removesuffix(f"_{suffix}")
        found = (f"{stem}_{suffix}{number if number > 1 else ''}" for number in count(1))
        free = ((database, each) if table else (each, "") for each in found)
        new = next(e for e in free if _folded(e) not in taken and e not in own.values())
        if table:
            own[_folded(name)] = new
        else:
            databases[name[0].lower()] = new[0]
    rules = [f"{as_typed(name)}={as_typed(new)}" for name, new in databases.items()]
    rules += (f"{as_typed(*name)}={as_typed(*new)}" for name, new in own.items())
    return Advice("To restore a copy", {"rename": rules if given is None else tuple(rules)})


def as_typed(*names: str) -> str:
    """Return a name as --rename, --filter and --partition take it."""
    return ".".join(each if each.isidentifier() else quoted(each) for each in names)


def _folded(name: TableName) -> TableName:
    return name[0].lower(), name[1].lower()


def with_new_names(statement: str, names: Mapping[TableName, TableName]) -> str:
    """Apply table renames to the qualified table names in SQL text that TiDB stored.

    `names` maps each old (database, table) name, in lower case, to the new one.
    """

    def renamed(match: re.Match[str]) -> str:
        if match[1] is None:
            return match[0]
        name = (_undoubled(match[1]).lower(), _undoubled(match[2]).lower())
        if name not in names:
            return match[0]
        return quoted(*names[name])

    return _REFERENCE.sub(renamed, statement)


def _plain(name: str | None) -> str:
    name = name or ""
    return _undoubled(name[1:-1]) if name.startswith("`") else name


def _undoubled(name: str) -> str:
    return name.replace("``", "`")
