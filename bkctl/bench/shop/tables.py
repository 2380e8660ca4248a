"""Define the shop's three tables, and generate their values.

They have the columns, indexes and value distributions of `examples/benchmark/shopgen.py`, but not
the same random values. A value depends only on its column and row number, so that rows and index
entries can be generated separately, each in key order.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable

import numpy as np
from msgspec import Struct

from bkctl.bench.shop.encoding import (
    Amounts,
    DatetimeValues,
    Integers,
    Texts,
    Values,
    concatenated,
    decimal_text,
)
from bkctl.bench.shop.schema import (
    BIGINT,
    CHAR,
    DATETIME,
    DECIMAL,
    INT,
    KEY_FLAGS,
    TEXT,
    VARCHAR,
    ShopColumn,
    ShopIndex,
    ShopTable,
)
from bkctl.codec.strings import I64, ByteStrings

CUSTOMERS = ShopTable(
    104,
    "customers",
    (
        ShopColumn("id", BIGINT, 20, KEY_FLAGS),
        ShopColumn("email", VARCHAR, 80),
        ShopColumn("name", VARCHAR, 60),
        ShopColumn("city", VARCHAR, 40),
        ShopColumn("balance", DECIMAL, 12),
        ShopColumn("created", DATETIME, 19),
        ShopColumn("about", TEXT, 65535),
    ),
    (ShopIndex(("email",), is_unique=True), ShopIndex(("city", "name"))),
)
ORDERS = ShopTable(
    106,
    "orders",
    (
        ShopColumn("id", BIGINT, 20, KEY_FLAGS),
        ShopColumn("customer", BIGINT, 20),
        ShopColumn("status", VARCHAR, 12),
        ShopColumn("total", DECIMAL, 12),
        ShopColumn("created", DATETIME, 19),
        ShopColumn("note", VARCHAR, 200),
    ),
    (ShopIndex(("customer",)), ShopIndex(("status", "created"))),
)
ORDER_LINES = ShopTable(
    108,
    "order_lines",
    (
        ShopColumn("order_id", BIGINT, 20, KEY_FLAGS),
        ShopColumn("line", INT, 11, KEY_FLAGS),
        ShopColumn("sku", CHAR, 12),
        ShopColumn("quantity", INT, 11),
        ShopColumn("price", DECIMAL, 10),
    ),
)

_LETTERS = np.frombuffer(b"etaoinshrdlucmfwyp", np.uint8)
_WORDS, _CITIES, _LONGEST_WORD = 20_000, 800, 10
_MIN_PROSE_WORDS, _MAX_PROSE_WORDS = 1000, 2_000_000
_STATUSES = (b"new", b"paid", b"shipped", b"shipped", b"returned")
_FIRST_SECOND = 1_735_689_600  # 2025-01-01 00:00:00
_SECONDS_PER_ROW = 17


class GeneratedTable(Struct, frozen=True):
    """A table with `rows` rows, numbered from 1 in the order of its primary key.

    `values` has a function for each column name, which returns the values of the given rows.
    """

    table: ShopTable
    rows: int
    values: dict[str, Callable[[I64], Values]]


def row_counts(orders: int) -> tuple[int, int, int]:
    """Return the numbers of customers, orders and order lines."""
    return orders // 4, orders, 2 * orders


def generated_tables(orders: int) -> list[GeneratedTable]:
    """Return the tables of a shop with `orders` orders, by ascending table ID."""
    customers, _, lines = row_counts(orders)
    prose = _Prose(min(max(2 * orders, _MIN_PROSE_WORDS), _MAX_PROSE_WORDS))
    statuses = ByteStrings.of(_STATUSES)

    def email(rows: I64) -> Texts:
        name = prose.words.take(_random(rows, "email", _WORDS))
        return Texts(concatenated(name, b".", decimal_text(rows), b"@example.com"))

    def sku(rows: I64) -> Texts:
        return Texts(concatenated(b"SKU-", decimal_text(_random(rows, "sku", 10**6), 8)))

    def created(rows: I64) -> DatetimeValues:
        delay = _random(rows, "created", _SECONDS_PER_ROW)
        return DatetimeValues(_FIRST_SECOND + rows * _SECONDS_PER_ROW + delay)

    return [
        GeneratedTable(
            CUSTOMERS,
            customers,
            {
                "id": Integers,
                "email": email,
                "name": lambda rows: prose.excerpts(rows, "name", 2, 3),
                "city": lambda rows: Texts(prose.words.take(_random(rows, "city", _CITIES))),
                "balance": lambda rows: Amounts(_random(rows, "balance", 10**7), 12),
                "created": created,
                "about": lambda rows: prose.excerpts(rows, "about", 5, 110),
            },
        ),
        GeneratedTable(
            ORDERS,
            orders,
            {
                "id": Integers,
                "customer": lambda rows: Integers(_random(rows, "customer", customers)),
                "status": lambda rows: Texts(statuses.take(_random(rows, "status", len(statuses)))),
                "total": lambda rows: Amounts(_random(rows, "total", 10**5), 12),
                "created": created,
                "note": lambda rows: prose.excerpts(rows, "note", 0, 12),
            },
        ),
        GeneratedTable(
            ORDER_LINES,
            lines,
            {
                "order_id": lambda rows: Integers(rows // 2),
                "line": lambda rows: Integers(rows % 2),
                "sku": sku,
                "quantity": lambda rows: Integers(1 + _random(rows, "quantity", 9)),
                "price": lambda rows: Amounts(_random(rows, "price", 10**4), 10),
            },
        ),
    ]


class _Prose:
    """A text of `length` invented words, whose frequencies follow Zipf's law as in a language."""

    def __init__(self, length: int) -> None:
        rng = np.random.default_rng(4)
        sizes = rng.integers(2, _LONGEST_WORD, _WORDS, endpoint=True)
        self.words = ByteStrings.of_rows(rng.choice(_LETTERS, (_WORDS, _LONGEST_WORD)), sizes)
        weights = 1 / np.arange(1, _WORDS + 1)
        chosen = rng.choice(_WORDS, length, p=weights / weights.sum())
        self._text = concatenated(self.words.take(chosen), b" ")

    def excerpts(self, rows: I64, column: str, fewest: int, most: int) -> Texts:
        """Return an excerpt of `fewest` to `most` words for each row."""
        first = _random(rows, f"{column} start", len(self._text) - most)
        count = fewest + _random(rows, f"{column} length", most - fewest + 1)
        starts, ends = self._text.starts[first], self._text.starts[first + count] - 1
        return Texts(ByteStrings(self._text.data, starts, np.maximum(ends - starts, 0)))


def _random(rows: I64, name: str, limit: int) -> I64:
    """Return a number below `limit` for each row: a SplitMix64 hash of the row and of `name`."""
    bits = rows.astype(np.uint64) + np.uint64(zlib.crc32(name.encode()) << 32)
    for factor, shift in (
        (0x9E3779B97F4A7C15, 30),
        (0xBF58476D1CE4E5B9, 27),
        (0x94D049BB133111EB, 31),
    ):
        bits *= np.uint64(factor)
        bits ^= bits >> np.uint64(shift)
    numbers: I64 = (bits % np.uint64(limit)).astype(np.int64)
    return numbers
