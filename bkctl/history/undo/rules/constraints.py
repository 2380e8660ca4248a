"""Represents a row's unique index values and foreign key values as comparable tokens."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable, Iterator, Sequence, Set
from enum import IntEnum
from functools import lru_cache

from msgspec import Struct

from bkctl.export.formats.value_literals import NULL
from bkctl.history.undo.analysis.evidence import digest
from bkctl.history.undo.decide import Row, picker
from bkctl.history.undo.statements import TableStatements, key_of
from bkctl.history.undo.steps import Guard
from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.table_info import Column, Index
from bkctl.tidb.values.decode_column import TEXTS

PARENT_GONE = "the parent row that the foreign key referred to was deleted or has another key"
HAS_CHILDREN = "child rows of a foreign key refer to this row"


class Role(IntEnum):
    """The part that one of a row's values plays in a unique index or a foreign key.

    - `UNIQUE`: the row's key, or its value in a unique index.
    - `RELATED`: the values from which TiDB computes the row's entry in a unique index.
    - `PARENT`: a value that a foreign key refers to.
    - `CHILD`: a foreign key value that refers to a parent row.
    """

    UNIQUE = 0
    RELATED = 1
    PARENT = 2
    CHILD = 3


Token = tuple[Role, bytes]
_FOREIGN = Role.PARENT, Role.CHILD
_NO_TOKENS = frozenset[Token]()
_CACHED_VERSIONS = 4
_quoted = lru_cache(256)(quoted)


class Reference(Struct, frozen=True):
    """An enforced foreign key, with lowercase names. The `*_source` fields are FROM clauses."""

    child: str
    columns: tuple[str, ...]
    parent: str
    parent_columns: tuple[str, ...]
    child_source: str
    parent_source: str


class _Constraint(Struct, frozen=True):
    """The columns of a unique index, or the referencing or referenced columns of a foreign key.

    Values are compared only between constraints with the same `name`. `parts` are pairs of a column
    position and a prefix length. `partial` is the index if it does not cover all rows.
    """

    role: Role
    name: object
    parts: Sequence[tuple[int, int]]
    reference: Reference | None = None
    partial: Index | None = None


class Constraints:
    """The unique indexes of a table, and the foreign keys from and to it."""

    def __init__(self, sql: TableStatements, references: Iterable[Reference]) -> None:
        self._sql, self._columns = sql, sql.columns
        self._all: list[_Constraint] = []
        self.has_opaque_index = False
        """Whether only TiDB can compute the entries of some unique index."""
        for index in sql.model.index_info or ():
            if not index.is_unique or (index.is_primary and sql.is_clustered):
                continue
            name = sql.name, index.id
            parts = [(sql.places.get(one.name.folded, -1), one.length) for one in index.columns]
            role, partial = Role.UNIQUE, index if index.condition else None
            if any(n < 0 for n, _ in parts):
                sources = sql.sources_of(one.name.folded for one in index.columns)
                role, parts = Role.RELATED, [(n, -1) for n in sources]
            self.has_opaque_index |= role is Role.RELATED or partial is not None
            self._all.append(_Constraint(role, name, parts, partial=partial))
        self.has_unique_index = bool(self._all)
        self._foreign: list[_Constraint] = []
        for each in references:
            ends = [(Role.CHILD, each.child, each.columns)]
            ends.append((Role.PARENT, each.parent, each.parent_columns))
            for role, table, names in ends:
                if table == sql.name.lower() and all(one in sql.places for one in names):
                    parts = [(sql.places[one], -1) for one in names]
                    self._foreign.append(
                        _Constraint(role, (each.parent, each.parent_columns), parts, each)
                    )
        self._all += self._foreign
        self.is_empty, self.has_foreign_keys = not self._all, bool(self._foreign)
        self.is_parent = any(each.role is Role.PARENT for each in self._foreign)
        used = sorted({n for each in self._all for n, _ in each.parts})
        has_partial = any(each.partial is not None for each in self._all)
        self.inputs = range(len(self._columns)) if has_partial else used
        """The positions of the columns that determine a row's tokens."""
        self._inputs_of = picker(self.inputs)
        self._recent: dict[Row, Set[Token]] = {}
        referenced = {
            one for each in self._foreign if each.role is Role.PARENT for one in each.parts
        }
        self.unreferenced_index = next(
            (
                index
                for index in sorted(sql.model.index_info or (), key=lambda one: one.condition)
                if index.is_unique and not (index.is_primary and sql.is_clustered)
                if (sql.places.get(index.columns[0].name.folded), -1) not in referenced
            ),
            None,
        )
        """A unique index whose entries no foreign key check locks."""

    def tokens(self, rows: Sequence[Row | None], *, is_moved: bool) -> list[Set[Token]]:
        """Return the unique values and foreign key values of each version of a row, as tokens.

        The row's key is included only with `is_moved`, which means that some row of the table has
        changed its key. Otherwise no two rows can compete for a key.
        """
        found = list(map(self._tokens, rows))
        for n, row in enumerate(rows) if is_moved else ():
            if row is not None:
                found[n] = {*found[n], (Role.UNIQUE, key_of(row))}
        return found

    def may_change(self, rows: Iterable[Row | None]) -> bool:
        """Return whether the versions `rows` of a row can have different tokens."""
        return len({row and self._inputs_of(row) for row in rows}) > 1

    def lost_references(self, before: Row | None, after: Row | None) -> set[Token]:
        """Return the foreign key values, as tokens, that the row `before` has and `after` lacks."""
        if not self._foreign or before is None:
            return set()
        lost = self._tokens(before) - self._tokens(after)
        return {each for each in lost if each[0] in _FOREIGN}

    def guards(self, current: Row | None, wanted: Row | None) -> Iterator[tuple[str, Guard]]:
        """Yield the foreign key checks for changing a row from `current` to `wanted`.

        Each check comes with a query that returns a row if the check passes.
        """
        if current and wanted and self._inputs_of(current) == self._inputs_of(wanted):
            return
        for each in self._foreign:
            row, other = (wanted, current) if each.role is Role.CHILD else (current, wanted)
            held = row and self._entry(each, row)
            if not row or not held or not (key := each.reference):
                continue
            if other and held == self._entry(each, other):
                continue
            values = [row[n] for n, _ in each.parts]
            parent = Guard(key.parent_source, _equal(key.parent_columns, values), needs_parent=True)
            if each.role is Role.CHILD:
                yield f"{_finding(parent)} FOR UPDATE", parent
            else:
                child = Guard(key.child_source, _equal(key.columns, values), needs_parent=False)
                test = f"EXISTS ({_finding(parent)}) OR NOT EXISTS ({_finding(child)} FOR UPDATE)"
                yield f"SELECT 1 FROM DUAL WHERE {test}", child

    def _tokens(self, row: Row | None) -> Set[Token]:
        if row is None:
            return _NO_TOKENS
        # The versions of a row mostly agree in these values.
        if (found := self._recent.get(inputs := self._inputs_of(row))) is None:
            if len(self._recent) == _CACHED_VERSIONS:
                self._recent.clear()
            found = self._recent[inputs] = {
                (entry[0], digest(each.name, entry[1]))
                for each in self._all
                if (entry := self._entry(each, row))
            }
        return found

    def _entry(self, each: _Constraint, row: Row) -> tuple[Role, list[str]] | None:
        """Return a row's role and normalized values in a constraint, or None if it is exempt."""
        role, parts = each.role, each.parts
        for n, _ in parts:
            if row[n] == NULL and role is not Role.RELATED:
                return None
        if each.partial is not None:
            has_entry = self._sql.has_entry(each.partial, self._sql.by_name(row))
            if has_entry is None:
                tested = self._sql.expressions.names_in(each.partial.condition)
                role = Role.RELATED
                parts = [*parts, *((n, -1) for n in self._sql.sources_of(tested))]
            elif not has_entry:
                return None
        return role, [_fold(self._columns[n], row[n], length) for n, length in parts]


def _equal(columns: Sequence[str], values: Sequence[str]) -> str:
    return " AND ".join(map("{} = {}".format, map(_quoted, columns), values))


def _finding(guard: Guard) -> str:
    return f"SELECT 1 FROM {guard.source} WHERE {guard.row} LIMIT 1"


def _fold(column: Column, literal: str, length: int) -> str:
    """Normalize a literal by collation and prefix length, so that equal index values match.

    The folding of letters only approximates TiDB's collations; TiDB still enforces the constraint.
    """
    if column.type.kind not in TEXTS or not literal.endswith("'"):
        return literal
    prefix, _, text = literal[:-1].partition("'")
    if prefix:
        encoding = "utf-8" if prefix.startswith("_utf8") else "latin-1"
        text = bytes.fromhex(text).decode(encoding)
    text, collation = text if length < 0 else text[:length], column.type.collation
    if collation != "binary" and "0900" not in collation:
        text = text.rstrip(" ")
    if collation.endswith("_ci"):
        text = text.casefold()
        if not text.isascii():
            letters = unicodedata.normalize("NFD", text)
            text = "".join(each for each in letters if not unicodedata.combining(each))
    return text
