"""Defines the tables of the random histories, and the values that their columns can have.

A value is the bytes that SELECT returns, or None for NULL. This module imports nothing from bkctl.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import cycle, islice

Value = bytes | None
Row = tuple[Value, ...]
Handle = tuple[bytes, ...]
"""What identifies a row in TiKV: its clustered key as the collation sees it, or its row ID."""

DATABASE = "model"


@dataclass(frozen=True)
class Column:
    """A column with its possible `values`; `style` says how their SQL literals are written.

    `fold` normalizes a value, so that values that SQL treats as equal become the same bytes.
    """

    name: str
    type: str
    style: str
    values: tuple[Value, ...]
    fold: Callable[[bytes], bytes] = bytes
    is_key: bool = False
    is_unique: bool = False

    @property
    def is_automatic(self) -> bool:
        return "ON UPDATE" in self.type

    @property
    def quoted(self) -> str:
        return f"`{self.name.replace('`', '``')}`"

    def literal(self, value: Value) -> str:
        if value is None:
            return "NULL"
        if self.style in ("number", "float", "double"):
            return value.decode()
        if self.style in ("bytes", "bit"):
            return f"x'{value.hex()}'"
        escaped = value.decode().replace("\\", "\\\\").replace("'", "''").replace("\0", "\\0")
        return f"'{escaped}'"


@dataclass(frozen=True)
class Table:
    """A table. `is_key` marks its clustered key; without one, its rows have row IDs."""

    name: str
    columns: tuple[Column, ...]
    constraints: str = ""
    options: str = ""

    @property
    def full_name(self) -> str:
        return f"{DATABASE}.{self.name}"

    @property
    def key(self) -> list[int]:
        return [n for n, each in enumerate(self.columns) if each.is_key]

    @property
    def names(self) -> str:
        return ", ".join(each.quoted for each in self.columns)

    def create(self, *more: str) -> str:
        """Return the CREATE TABLE statement, with `more` definitions."""
        parts = [f"{each.quoted} {each.type}" for each in self.columns]
        listed = ", ".join(filter(None, [*parts, self.constraints, *more]))
        return f"CREATE TABLE {self.full_name} ({listed}) {self.options}"

    def handle(self, row: Row) -> Handle:
        """Return the handle of a row of a clustered table."""
        return tuple(self.columns[n].fold(row[n]) for n in self.key)

    def collide(self, one: Row, other: Row) -> bool:
        """Return whether two rows have the same value in a unique index."""
        return any(
            each.is_unique and None not in (a, b) and each.fold(a) == each.fold(b)
            for each, a, b in zip(self.columns, one, other, strict=True)
        )


def _column(name: str, type: str, style: str, *values: str | bytes | None, **more) -> Column:
    encoded = tuple(each.encode() if isinstance(each, str) else each for each in values)
    return Column(name, type, style, encoded, **more)


def _padded(value: bytes) -> bytes:
    return value.rstrip(b" ")


def caseless(value: bytes) -> bytes:
    return value.rstrip(b" ").lower()


_CI = "CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci"
_HOSTILE = ("it's", '"q"', "a\\", "\\'", "nul\0", "%s %d %", "😀", "\r\n\x1a", "'; -- ", "NULL", "")
_CASES = ("abc", "ABC", "abc ", "abc  ", "ábc")
_LONG = ("x" * 300, "x" * 299 + "X", "x" * 300 + " ", "é'\\" * 900)
_NAMES = ("a", "A", "a ", "b", "B", "o'k", "O'K", "c\\", "%s", "d\0", "")
_JSON = ('{"a": 1, "b": [true, null]}', "null", '"null"', '"it\'s \\\\ \\"😀\\" %s"', "[]", "1.5")
_ZERO_TIME = "0000-00-00 00:00:00"

PAYLOADS = [
    replace(each, values=(*each.values, None))
    for each in (
        _column("hostile", "VARCHAR(40)", "text", *_HOSTILE),
        _column("float", "FLOAT", "float", "0", "0.1", "1.2345678", "1.2345679", "-3.4e38"),
        _column(
            "json", "JSON", "text", *_JSON, "18446744073709551615", "[0.1, 1e+100]", '["\u200b"]'
        ),
        _column("cases", f"VARCHAR(9) {_CI}", "text", *_CASES),
        _column("long", "TEXT", "text", *_LONG, "short"),
        _column("bit", "BIT(12)", "bit", b"\0\0", b"\0\1", b"\x0f\xff", b"\0'"),
        _column("enum", "ENUM('b','2','1','it''s')", "text", "b", "2", "1", "it's"),
        _column("latin1", "VARCHAR(9) CHARACTER SET latin1", "bytes", "a", "A", "é", b"\xe9", "'"),
        _column(
            "gbk", "VARCHAR(9) CHARACTER SET gbk", "text", "中文", "a", "A", "a ", "乗", "中\n"
        ),
        _column("big", "BIGINT", "number", "0", str(-(2**63)), str(2**63 - 1), str(2**63 - 2)),
        _column("double", "DOUBLE", "double", "0.1", "0.30000000000000004", "0.3", "-1e308"),
        _column("blob", "BLOB", "bytes", b"", b"\0", b"\xff'\\", b"a", b"a ", bytes(range(256))),
        _column("decimal", "DECIMAL(40,20)", "number", *(f"-{'9' * 20}.{n:020}" for n in (0, 1))),
        _column(
            "datetime", "DATETIME(6)", "text", "9999-12-31 23:59:59.999999", f"{_ZERO_TIME}.000000"
        ),
        _column("set", "SET('x','1','y z')", "text", "", "x", "1", "x,1,y z"),
        _column("odd `%s` name", "CHAR(5)", "text", "", "a", "A", " a", "\t", "😀"),
        _column("unsigned", "BIGINT UNSIGNED", "number", "0", str(2**64 - 1), str(2**64 - 2)),
        _column("time", "TIME(2)", "text", "-838:59:59.00", "00:00:00.01", "100:00:00.00"),
        _column("binary", "BINARY(3)", "bytes", b"\0\0\0", b"a\0\0", b"a  ", b"\xff\xfe'"),
        _column("timestamp", "TIMESTAMP NULL", "text", "2038-01-19 03:14:07", _ZERO_TIME),
        _column("year", "YEAR", "number", "0000", "1901", "2000", "2155"),
        _column("date", "DATE", "text", "0000-00-00", "2024-02-29", "2024-00-00", "0001-01-01"),
        _column("tiny", "TINYINT", "number", "-128", "0", "127"),
        _column("ascii", "VARCHAR(9) CHARACTER SET ascii", "text", "a", "a ", "\\", "\0"),
        _column("bit64", "BIT(64)", "bit", bytes(8), b"\xff" * 8, b"\xff" * 7 + b"\xfe"),
        _column("varbinary", "VARBINARY(9)", "bytes", b"", b"1", b"1.0", b"\x80", b"%s"),
        _column("fixed", "FLOAT(7,2)", "float", "0.1", "99999.99", "-1.25"),
        _column("utf8", "MEDIUMTEXT CHARACTER SET utf8", "text", "é", "e", "中\0", "\u2028"),
        _column("empty enum", "ENUM('','0','a')", "enum", "", "0", "a"),
    )
]

_SMALL = ("-1", "0", "1", "2", "3", "4")
_ID = _column("id", "BIGINT", "number", *_SMALL, is_key=True)
_COUNT = _column("n", "INT", "number", "1", "2", "3", None)
_RANK = _column("rank", "INT UNIQUE", "number", *"123456", None, is_unique=True)
_NAME = _column("name", f"VARCHAR(9) {_CI}", "text", *_NAMES, fold=caseless)
_LOGIN = replace(_NAME, type=f"{_NAME.type} UNIQUE", values=(*_NAME.values, None), is_unique=True)
_UPDATED = _column(
    "updated",
    "TIMESTAMP NULL DEFAULT NULL ON UPDATE CURRENT_TIMESTAMP",
    "text",
    *("2020-01-01 00:00:00", "2021-01-01 00:00:00", None),
)
_BY_ID = "PRIMARY KEY (id) /*T![clustered_index] CLUSTERED */"
_RANDOM_IDS = [str(shard << 58 | n) for n, shard in enumerate((0, 31, 7, 16, 1), 1)]
_SHAPES = (
    Table("integer_key", (replace(_ID, type="BIGINT AUTO_INCREMENT"), _COUNT), _BY_ID),
    Table(
        "composite_key",
        (
            _column("id", "INT", "number", "1", "2", is_key=True),
            _column("k", "VARCHAR(9)", "text", "a", "A", "a ", "'\\", fold=_padded, is_key=True),
        ),
        "PRIMARY KEY (k, id) /*T![clustered_index] CLUSTERED */",
    ),
    Table(
        "caseless_key",
        (replace(_NAME, is_key=True), _COUNT),
        "PRIMARY KEY (name) /*T![clustered_index] CLUSTERED */",
    ),
    Table(
        "nonclustered_key",
        (replace(_NAME, is_unique=True), _COUNT),
        "PRIMARY KEY (name) /*T![clustered_index] NONCLUSTERED */",
    ),
    Table("no_key", (_COUNT,), "KEY (n)"),
    Table("unique_number", (_ID, _RANK), _BY_ID),
    Table("two_uniques", (_RANK, _LOGIN)),
    Table("on_update", (_ID, _COUNT, _UPDATED), _BY_ID),
    Table("on_update_unique", (_RANK, _UPDATED)),
    Table("partitions", (_ID, _COUNT), _BY_ID, "PARTITION BY HASH (id) PARTITIONS 3"),
    Table(
        "partitions_no_key",
        (_column("part", "INT", "number", "1", "2"), _COUNT),
        options="PARTITION BY HASH (part) PARTITIONS 2",
    ),
    Table(
        "generated",
        (_ID, _COUNT),
        f"twice INT AS (n * 2) STORED, next INT AS (n + 1) VIRTUAL, KEY (twice, next), {_BY_ID}",
    ),
    Table(
        "auto_random",
        (
            _column(
                "id",
                "BIGINT /*T![auto_rand] AUTO_RANDOM(5) */",
                "number",
                *_RANDOM_IDS,
                is_key=True,
            ),
        ),
        _BY_ID,
    ),
)


def tables(payloads: list[Column], copies: int = 1) -> list[Table]:
    """Return `copies` tables of each layout, each with the next three columns of `payloads`."""
    supply = cycle(payloads)
    return [
        replace(each, name=f"{each.name}_{n}", columns=(*each.columns, *islice(supply, 3)))
        for n in range(copies)
        for each in _SHAPES
    ]
