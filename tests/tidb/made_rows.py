"""Generates random tables and rows, as TiDB would store them over many schema changes.

Columns are added and dropped between rows. Rows use both formats, one-byte or four-byte column IDs,
and optional checksums. Keys are row IDs, integers or the values of a clustered primary key.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field

from tests.tidb import made
from tests.tidb.made import WRITE_REORG, Json, eb, name_of
from tests.tidb.sql_json import varint
from tests.tidb.sql_values import BIT, CHAR, VARCHAR, WIDTHS, SqlType, Value, random_type

NOT_NULL, PRIMARY = 1, 2
AGES = 4


@dataclass
class MadeColumn:
    """A column that exists in the schema versions `[since, until)`."""

    id: int
    name: str
    type: SqlType
    since: int = 0
    until: int = AGES
    default: Value | None = None
    more: Json = field(default_factory=dict)

    @property
    def is_shown(self) -> bool:
        """Whether the column appears in the table's decoded rows."""
        return self.until == AGES and not self.more

    def document(self, offset: int, flags: int) -> Json:
        """Return the column's ColumnInfo as a JSON document."""
        fields = self.type.fields
        made_so = made.column(self.id, self.name)
        default = None if self.default is None else self.default.default
        is_bit = fields["Tp"] == BIT
        made_so |= {
            "offset": offset,
            "type": fields | {"Flag": fields["Flag"] | flags},
            "default": None,
            "origin_default": None if is_bit else default,
            "origin_default_bit": default if is_bit else None,
        }
        return made_so | self.more


@dataclass(frozen=True)
class MadeRow:
    """A row's encoded handle and value, and the expected SQL text of each column."""

    handle: bytes
    stored: bytes
    shown: dict[str, bytes | None]


class MadeTable:
    """A random table; `document` is its TableInfo."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._has_new_collations = rng.random() < 0.5
        self._first_id = rng.choice((1, 1, 240, 70_000))
        self._columns = [self._column(place) for place in range(rng.choice((1, 5, 12)))]
        self._key = self._make_key()
        self.document = self._document()

    def _column(self, place: int) -> MadeColumn:
        rng, made_type = self._rng, random_type(self._rng)
        column = MadeColumn(self._first_id + 2 * place, f"c{place}", made_type)
        how = rng.random()
        if how < 0.2:
            value = made_type.make(rng)
            column.since = rng.randrange(1, AGES)
            column.default = value if value.default is not None else None
        elif how < 0.3:
            column.until = rng.randrange(1, AGES)
        elif how < 0.35:
            column.more = {"generated_expr_string": "1", "generated_stored": rng.random() < 0.5}
        elif how < 0.4:
            column.more = {"state": WRITE_REORG}
        return column

    def _make_key(self) -> list[tuple[MadeColumn, int]]:
        """Choose the clustered key's columns, each with its prefix length, or -1 for no prefix."""
        rng = self._rng
        fitting = [
            each
            for each in self._columns
            if each.type.in_key and each.is_shown and each.since == 0 and each.default is None
        ]
        if rng.random() < 0.3 or not fitting:
            return []
        chosen = rng.sample(fitting, min(len(fitting), rng.randint(1, 4)))
        if chosen[0].type.fields["Tp"] in WIDTHS and rng.random() < 0.7:
            return [(chosen[0], -1)]
        is_cut = [
            each.type.fields["Tp"] in (VARCHAR, CHAR) and rng.random() < 0.3 for each in chosen
        ]
        return [(each, 3 if cut else -1) for each, cut in zip(chosen, is_cut, strict=True)]

    @property
    def _is_number(self) -> bool:
        return len(self._key) == 1 and self._key[0][0].type.fields["Tp"] in WIDTHS

    def _document(self) -> Json:
        in_key = {column.id for column, _ in self._key}
        there = [each for each in self._columns if each.until == AGES]
        self._rng.shuffle(there)
        columns = [
            each.document(offset, NOT_NULL | PRIMARY if each.id in in_key else 0)
            for offset, each in enumerate(there)
        ]
        index = made.index(1, "PRIMARY") | {
            "is_primary": True,
            "idx_cols": [
                {"name": name_of(column.name), "offset": there.index(column), "length": length}
                for column, length in self._key
            ],
        }
        return made.table_info(
            100,
            "t",
            cols=columns,
            pk_is_handle=self._is_number,
            is_common_handle=bool(self._key) and not self._is_number,
            index_info=[index] if self._key and not self._is_number else None,
        )

    def row(self) -> MadeRow:
        """Return a random row, as written under a random schema version."""
        rng, age = self._rng, self._rng.randrange(AGES)
        in_key = {column.id for column, _ in self._key}
        values: dict[int, Value | None] = {}
        shown: dict[str, bytes | None] = {}
        for column in self._columns:
            if age < column.since:
                default = column.default
                shown[column.name] = None if default is None else default.text
                continue
            has_value = column.id in in_key or rng.random() > 0.2
            value = values[column.id] = column.type.make(rng) if has_value else None
            shown[column.name] = None if value is None else value.text
            if value is None and column.default is None and rng.random() < 0.5:
                del values[column.id]  # what is NULL need not be there
        handle = self._handle(values)
        stored = {
            each.id: values[each.id]
            for each in self._columns
            if each.id in values and self._is_stored(each, age)
        }
        names = [each.name for each in self._columns if each.is_shown]
        return MadeRow(handle, stored_row(stored, rng), {name: shown[name] for name in names})

    def _is_stored(self, column: MadeColumn, age: int) -> bool:
        """Return whether the value of a row written at schema version `age` stores the column."""
        if age >= column.until:
            return False
        for each, length in self._key:
            if each is column:
                return length != -1 or (self._has_new_collations and column.type.is_text)
        return not column.more.get("generated_expr_string") or column.more["generated_stored"]

    def _handle(self, values: dict[int, Value | None]) -> bytes:
        if not self._key:
            return made.number(self._rng.randrange(-(1 << 63), 1 << 63))
        parts = []
        for column, length in self._key:
            value = values[column.id]
            assert value is not None
            if self._is_number:
                return made.number(int(value.text))
            text = value.text if length == -1 else value.text[:length]
            if self._has_new_collations and column.type.is_text:
                parts.append(b"\x01" + eb(text.upper()[::-1]))  # weights, which are no text
            else:
                parts.append(value.key if length == -1 else b"\x01" + eb(text))
        return b"".join(parts)


def stored_row(values: dict[int, Value | None], rng: random.Random) -> bytes:
    """Encode column values as a row in format 1 or 2, chosen at random."""
    if rng.random() < 0.25:
        pairs = [
            b"\x08" + varint(2 * each) + (b"\0" if value is None else value.datum)
            for each, value in rng.sample([*values.items()], len(values))
        ]
        return b"".join(pairs) or b"\0"
    stored = made.row_v2({each: value and value.row for each, value in values.items()})
    if rng.random() < 0.2:
        version = rng.choice((0, 1, 2, 8, 9))
        stored = stored[:1] + bytes([stored[1] | 2]) + stored[2:]
        return stored + bytes([version]) + rng.randbytes(8 if version & 8 else 4)
    return stored
