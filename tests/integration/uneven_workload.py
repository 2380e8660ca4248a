"""Load and change a database of uneven content, most of it this machine's installed programs."""

from __future__ import annotations

import os
import random
from collections.abc import Iterable, Iterator
from itertools import count, cycle
from pathlib import Path

from tests.integration.sql import Session

SIZE = 1100 << 20
"""The bytes of values to load. A twentieth is enough to debug a test."""
SMALL_MAILS, LARGE_MAILS = 1500, SIZE // 5 // 60_000
_INSTALLED = "/usr/bin", "/usr/lib", "/usr/share"
_PIECE = 4 << 20  # TiDB's default limit for a row is 6 MiB.
_ROWS = 5000
_FACTS = ", ".join(f"c{n} {('BIGINT', 'VARCHAR(40)', 'DOUBLE')[n % 3]}" for n in range(1, 100))
_TABLES = {
    "files": """(id INT PRIMARY KEY, path VARBINARY(3000), piece INT, body LONGBLOB,
        KEY (path, piece))""",
    "mail": "(id INT PRIMARY KEY, folder INT, body MEDIUMBLOB)",
    "notes": "(id INT PRIMARY KEY, author INT, body BLOB, KEY (author))",
    "facts": f"(id INT PRIMARY KEY, {_FACTS}, KEY (c3))",
    "events": "(id INT, n INT, note TEXT, KEY (n)) PARTITION BY HASH (id) PARTITIONS 256",
    "links": "(url VARBINARY(3000), hits INT, UNIQUE KEY (url), KEY (hits, url))",
    "tickets": "(id INT PRIMARY KEY, note VARCHAR(20))",
}
_rounds = count()


def load(sql: Session, size: int = SIZE) -> None:
    """Create the tables, and fill the two large ones with `size` bytes."""
    rng = random.Random(0)
    sql.run("CREATE DATABASE shop")
    for name, definition in _TABLES.items():
        sql.run(f"CREATE TABLE shop.{name} {definition}")
    _insert(sql, "files", _pieces(rng, size * 4 // 5))
    sizes = [300] * SMALL_MAILS + [60_000] * (LARGE_MAILS * size // SIZE)
    _insert(sql, "mail", ((id, 0, rng.randbytes(each)) for id, each in enumerate(sizes)))


def change(sql: Session) -> None:
    """Write to every table, but less than a memtable holds. Later calls keep most changes."""
    turn = next(_rounds)
    rng, ids = random.Random(turn), range(turn * _ROWS, (turn + 1) * _ROWS)
    notes = ((id, id % 97, rng.randbytes(40_000 if id == ids[-1] else 300)) for id in ids)
    _insert(sql, "notes", notes)
    urls = (b"%d/" % id + rng.randbytes(2980 if id % 2000 == 0 else 8) for id in ids)
    _insert(sql, "links", ((url, rng.randrange(9)) for url in urls))
    _insert(sql, "events", ((id, id % 7, "e" * rng.choice((0, 20, 900))) for id in ids[:1000]))
    facts = ((id, *(rng.choice((None, 0, id)) for _ in range(99))) for id in ids[:200])
    _insert(sql, "facts", facts)
    if turn % 2:
        sql.run(f"DELETE FROM shop.notes WHERE id BETWEEN {ids[0] - 3000} AND {ids[0] - 2}")
    for table in ("files", "mail"):
        chosen = rng.sample(range(sql.number(f"SELECT MAX(id) FROM shop.{table}")), 40)
        sql.run(f"UPDATE shop.{table} SET body = REVERSE(body) WHERE id IN %s", chosen[:30])
        sql.run(f"DELETE FROM shop.{table} WHERE id IN %s", chosen[30:])
    for version in range(100):
        sql.run("REPLACE INTO shop.tickets VALUES (2, %s)", f"{turn}.{version}")
    sql.run(f"ALTER TABLE shop.facts COMMENT = 'turn {turn}'")


def _pieces(rng: random.Random, size: int) -> Iterator[tuple[object, ...]]:
    """Yield `size` bytes of installed files as rows, with at most three pieces of each file."""
    paths = sorted(
        Path(directory, name)
        for root in _INSTALLED
        for directory, _, names in os.walk(root)
        for name in names
    )
    rng.shuffle(paths)
    ids = count()
    for path in cycle(paths):
        # A link can lead to a private file.
        if path.is_symlink() or not path.is_file() or not os.access(path, os.R_OK):
            continue
        with path.open("rb") as file:
            for piece in range(3):
                body = file.read(_PIECE)
                yield next(ids), bytes(path), piece, body
                if (size := size - len(body)) <= 0:
                    return
                if len(body) < _PIECE:
                    break


def _insert(sql: Session, table: str, rows: Iterable[tuple[object, ...]]) -> None:
    batch, size = [], 0
    for row in rows:
        batch.append(row)
        size += sum(len(each) for each in row if isinstance(each, bytes))
        if size > _PIECE:
            sql.insert(f"shop.{table}", batch)
            batch, size = [], 0
    if batch:
        sql.insert(f"shop.{table}", batch)
