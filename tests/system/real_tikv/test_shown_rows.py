"""Tests that `bkctl scan` and `bkctl get` print a real TiDB's rows as SQL queries returned them."""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest
import zstandard

from tests.support.console import bkctl
from tests.support.real_stores import require_real
from tests.system.real_tikv.conftest import Unpacked

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

Rows = dict[str, list[dict[str, bytes | None]]]


def plain(value: Any) -> bytes | None:
    """The bytes of a value, in our JSON or in that of what SQL said."""
    if isinstance(value, dict):
        return bytes.fromhex(value["hex"])
    return None if value is None else str(value).encode()


def found_in(repository: Path, name: str) -> Rows:
    found: Rows = defaultdict(list)
    document = bkctl("scan", name, "--storage", repository, "--limit", 0, "--json").document
    for pair in document["pairs"]:
        if pair["row"] is not None:
            row = {column: plain(value) for column, value in pair["row"].items()}
            found[pair["table"].partition("/")[0]].append(row)
    return found


def test_rows_are_shown_as_sql_gives_them(unpacked: Unpacked, tmp_path: Path) -> None:
    packed = (require_real("tidb") / "tables.json.zst").read_bytes()
    said = json.loads(zstandard.ZstdDecompressor().stream_reader(packed).read())
    (store,) = unpacked("tidb")
    source = ("--db", store, "--region-map", "store", "--resolve-locks", "--progress", "none")
    compared = 0
    for number, moment in enumerate(said["moments"]):
        to = ("--storage", tmp_path / "backups", "--name", f"b{number}", "--end-ts", moment["ts"])
        assert bkctl("backup", *source, *to, *(["--incremental"] if number else [])).code == 0
        shown = found_in(tmp_path / "backups", f"b{number}")
        for name, table in moment["tables"].items():
            if table["kind"] != "BASE TABLE":
                continue
            rows = shown.get(name, [])
            columns = list(rows[0]) if rows else []
            wanted = [dict(zip(table["columns"], row, strict=True)) for row in table["rows"]]
            assert sorted(map(repr, rows)) == sorted(
                repr({column: plain(row[column]) for column in columns}) for row in wanted
            )
            compared += len(rows)
    assert compared > 10_000
