"""Read what bkctl's commands have written, without bkctl's code."""

from __future__ import annotations

import csv
import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from examples import read_backup

Values = tuple[str | None, ...]
_SQL_VALUE = re.compile(r"[xX]?'[^']*'|NULL|-?\d+")


def chain_pairs(backup: Path, secret: bytes) -> dict[bytes, bytes]:
    """Return the pairs that a restore of the backup and its bases would give.

    This starts RocksDB's threads.
    """
    chain = read_backup.find_chain(backup, secret)
    read_backup.check_chain(list(chain), secret)
    pairs: dict[str, bytes | None] = {}
    for each, wanted in reversed(chain.items()):
        with ExitStack() as stack:
            pairs.update(read_backup.records(each, wanted, secret, stack))
    return {bytes.fromhex(key): value for key, value in pairs.items() if value is not None}


def file_totals(sstsum: Path, backup: Path) -> list[int]:
    """Return the number of pairs in a backup's SST files, their bytes, and their checksum."""
    files = list(backup.rglob("*.sst"))
    if not files:
        return [0, 0, 0]
    done = subprocess.run([sstsum, "txn", *files], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return [int(word) for word in done.stdout.split()[:3]]


def exported_rows(folder: Path, table: str, kind: str) -> Iterator[Values]:
    """Yield the rows of a table's files, whose format is `kind`. Parquet starts threads."""
    for path in sorted(folder.glob(f"{table}.*.{kind}")):
        if kind == "parquet":
            from pyarrow import parquet

            columns = parquet.read_table(path).to_pydict().values()
            rows: Any = zip(*columns, strict=True)
            yield from (tuple(map(_as_text, row)) for row in rows)
        elif kind == "csv":
            csv.field_size_limit(1 << 30)
            _, *rows = csv.reader(path.read_text().splitlines())
            yield from (tuple(None if each == "\\N" else each for each in row) for row in rows)
        else:
            for line in path.read_text().splitlines():
                if line.startswith("("):
                    yield tuple(map(_of_literal, _SQL_VALUE.findall(line)))


def _of_literal(literal: str) -> str | None:
    if literal[0] in "xX":
        return bytes.fromhex(literal[2:-1]).decode()
    return None if literal == "NULL" else literal.strip("'")


def _as_text(value: object) -> str | None:
    return value.decode() if isinstance(value, bytes) else None if value is None else str(value)


def changed_rows(lines: str) -> Iterator[tuple[str, str, int, int, Values | None, Values | None]]:
    """Yield the table, operation, timestamps, and values before and after, of JSON lines."""
    for change in map(json.loads, lines.splitlines()):
        before, after = (row and tuple(row.values()) for row in (change["before"], change["after"]))
        times = int(change["start_ts"]), int(change["commit_ts"])
        yield change["table"], change["op"], *times, before, after
