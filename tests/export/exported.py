"""Reads exported files as other tools would, and builds the expected rows from the fake TiDB."""

from __future__ import annotations

import gzip
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote

import pyarrow.parquet as pq
import zstandard

from tests.support.console import Outcome, bkctl
from tests.tidb.made import Moment, number, row_key

Row = tuple[bytes | None, ...]
Tables = dict[tuple[str, ...], list[Row]]
"""The sorted rows of tables, by the names of their databases and their own."""

QUIET = ("--progress", "none")
_DATA = re.compile(r"(.+)\.\d{13,}\.(csv|parquet)(\.gz|\.zst)?$")
_FIELD = re.compile(rb'"((?:[^"\\]|\\.)*)"|([^,\n]*)', re.DOTALL)


class RealTidb(NamedTuple):
    """The store of a real TiDB, and the results of SQL queries by table name."""

    store: Path
    said: dict[str, Any]


def export(to: object, *args: object, code: int = 0) -> Outcome:
    """Run `bkctl export`, and expect it to end with an exit code."""
    outcome = bkctl("export", "--to", to, "--jobs", 1, *args, *QUIET)
    assert outcome.code == code, outcome.stderr
    return outcome


def tables_in(folder: Path) -> Tables:
    """Read the rows of a CSV or Parquet export by table; empty tables are absent."""
    found: Tables = {}
    for path in sorted(folder.iterdir()):
        if match := _DATA.fullmatch(path.name):
            rows = found.setdefault(tuple(map(unquote, match[1].split("."))), [])
            rows += _parquet_rows(path) if match[2] == "parquet" else csv_rows(_plain(path))
    return {name: sorted(rows, key=repr) for name, rows in found.items()}


def csv_rows(data: bytes) -> Iterator[Row]:
    """Yield the rows of a CSV file after its header. The NULL marker becomes None."""
    yield from list(_records(data))[1:]


def _records(data: bytes) -> Iterator[Row]:
    at, row = 0, list[bytes | None]()
    while at < len(data):
        match = _FIELD.match(data, at)
        assert match is not None
        text, plain = match[1], match[2]
        row.append(None if plain == b"\\N" else plain if text is None else _unescaped(text))
        at = match.end() + 1
        if data[match.end() : at] != b",":
            assert data[match.end() : at] == b"\n"
            yield tuple(row)
            row = []


def _unescaped(text: bytes) -> bytes:
    return re.sub(rb"\\(.)", lambda found: found[1], text, flags=re.DOTALL)


def _plain(path: Path) -> bytes:
    data = path.read_bytes()
    if path.suffix == ".gz":
        return gzip.decompress(data)
    return (
        zstandard.ZstdDecompressor().stream_reader(data).read() if path.suffix == ".zst" else data
    )


def _parquet_rows(path: Path) -> Iterator[Row]:
    for row in pq.read_table(path).to_pylist():
        yield tuple(_as_text(value) for value in row.values())


def _as_text(value: object) -> bytes | None:
    return value if value is None or isinstance(value, bytes) else str(value).encode()


def tables_at(moment: Moment) -> Tables:
    """Return the rows of the fake TiDB's non-empty user tables at `moment`."""
    found: Tables = {}
    for (database, name), info in moment.tables.items():
        ids = [each["id"] for each in (info["partition"] or {}).get("definitions", ())]
        prefixes = tuple(row_key(each, b"") for each in ids or [info["id"]])
        rows = [_made_row(*pair) for pair in moment.pairs.items() if pair[0].startswith(prefixes)]
        if rows and database != "mysql":
            found[database, name] = sorted(rows, key=repr)
    return found


def _made_row(raw_key: bytes, value: bytes) -> Row:
    """Decode a row that `MadeTidb.insert` wrote into its ID and its one text column."""
    handle = int.from_bytes(raw_key[-8:], "big") - int.from_bytes(number(0), "big")
    return b"%d" % handle, value[9:]
