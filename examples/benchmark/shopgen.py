#!/usr/bin/env python3
"""Write the tables of an online shop as schema and CSV files for TiDB Lightning.

    python examples/benchmark/shopgen.py DIR ORDERS

The tables have text of many lengths, decimals, times and secondary indexes. With 1000000 orders,
they have 3.25 million rows and become 5.75 million key-value pairs. The same arguments always give
the same files. `make bench-stores` imports them.
"""

from __future__ import annotations

import argparse
import random
from datetime import datetime, timedelta
from pathlib import Path

COLUMNS = {
    "customers": (
        "id BIGINT PRIMARY KEY, email VARCHAR(80), name VARCHAR(60), city VARCHAR(40), "
        "balance DECIMAL(12,2), created DATETIME, about TEXT, UNIQUE KEY(email), KEY(city, name)"
    ),
    "orders": (
        "id BIGINT PRIMARY KEY, customer BIGINT, status VARCHAR(12), total DECIMAL(12,2), "
        "created DATETIME, note VARCHAR(200), KEY(customer), KEY(status, created)"
    ),
    "order_lines": (
        "order_id BIGINT, line INT, sku CHAR(12), quantity INT, price DECIMAL(10,2), "
        "PRIMARY KEY(order_id, line) CLUSTERED"
    ),
}
STATUSES = ("new", "paid", "shipped", "shipped", "returned")
FIRST_TIME = datetime(2025, 1, 1)
SECONDS_PER_ROW = 17

Row = tuple[str | int | float, ...]


class Shop:
    """Generates the rows. The order of the calls to its random generator determines the data."""

    def __init__(self, customers: int, seed: int) -> None:
        self._customers = customers
        self._random = rng = random.Random(seed)
        self._words = [
            "".join(rng.choices("etaoinshrdlucmfwyp", k=rng.randint(2, 10))) for _ in range(20_000)
        ]
        self._cities = self._words[:800]
        # Word frequencies follow Zipf's law, so that the text compresses like a natural language.
        weights = [1 / rank for rank in range(1, len(self._words) + 1)]
        self._prose = rng.choices(self._words, weights, k=2_000_000)

    def customer(self, number: int) -> Row:
        email = f"{self._random.choice(self._words)}.{number}@example.com"
        name = self._text(2, 3)
        city = self._random.choice(self._cities)
        balance = self._amount(100_000)
        return number, email, name, city, balance, self._time(number), self._text(5, 110)

    def order(self, number: int) -> Row:
        customer = self._random.randrange(self._customers)
        status = self._random.choice(STATUSES)
        return number, customer, status, self._amount(1000), self._time(number), self._text(0, 12)

    def order_line(self, number: int) -> Row:
        sku = f"SKU-{self._random.randrange(10**6):08d}"
        return number // 2, number % 2, sku, self._random.randint(1, 9), self._amount(100)

    def _text(self, fewest_words: int, most_words: int) -> str:
        start = self._random.randrange(len(self._prose) - 200)
        return " ".join(self._prose[start : start + self._random.randint(fewest_words, most_words)])

    def _amount(self, limit: int) -> float:
        return self._random.randrange(limit * 100) / 100

    def _time(self, number: int) -> str:
        seconds = number * SECONDS_PER_ROW + self._random.randrange(SECONDS_PER_ROW)
        return str(FIRST_TIME + timedelta(seconds=seconds))


def write_shop(directory: Path, orders: int, seed: int) -> None:
    """Write a schema file and a CSV file without a header line for each table."""
    shop = Shop(orders // 4, seed)
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "shop-schema-create.sql").write_text("CREATE DATABASE shop;")
    for name, count, row in (
        ("customers", orders // 4, shop.customer),
        ("orders", orders, shop.order),
        ("order_lines", 2 * orders, shop.order_line),
    ):
        statement = f"CREATE TABLE {name} ({COLUMNS[name]});"
        (directory / f"shop.{name}-schema.sql").write_text(statement)
        with (directory / f"shop.{name}.0.csv").open("w") as file:
            file.writelines(csv_line(row(number)) for number in range(1, count + 1))


def csv_line(row: Row) -> str:
    """Format a row as one line of a CSV file."""
    return ",".join(f'"{value}"' if isinstance(value, str) else str(value) for value in row) + "\n"


def main() -> None:
    """Run the program."""
    parser = argparse.ArgumentParser(description="Write a shop's tables for TiDB Lightning.")
    parser.add_argument("directory", metavar="DIR", type=Path, help="the directory to write to")
    parser.add_argument("orders", metavar="ORDERS", type=int, help="the number of orders")
    parser.add_argument("--seed", type=int, default=4, help="the random seed (default: 4)")
    arguments = parser.parse_args()
    if arguments.orders < 4:
        parser.error("ORDERS must be at least 4")
    try:
        write_shop(arguments.directory, arguments.orders, arguments.seed)
    except OSError as e:
        raise SystemExit(f"shopgen: {e}") from None


if __name__ == "__main__":
    main()
