"""Tests that `bkctl scan` and `bkctl get` print a real TiDB's rows as SQL queries returned them."""

from __future__ import annotations

from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

import pytest

from tests.support.console import bkctl
from tests.support.real_stores import real_backups, sql_moments
from tests.system.real_tikv.conftest import Unpacked

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

Rows = dict[str, list[dict[str, bytes | None]]]


def plain(value: Any) -> bytes | None:
    """Convert a JSON value from bkctl or from recorded SQL results to bytes, or None for NULL."""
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
    (store,) = unpacked("tidb")
    source = ("--db", store, "--region-map", "store", "--resolve-locks", "--progress", "none")
    compared = 0
    for number, moment in enumerate(sql_moments("tidb")):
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


def test_the_rows_of_a_br_backup_are_shown_as_sql_gives_them() -> None:
    moment = next(each for each in sql_moments() if each["label"] == "after_delete")
    shown = found_in(real_backups(), "later")
    assert "crm.kinds" in moment["tables"]
    for name, table in moment["tables"].items():
        found = Counter(tuple(row[column] for column in table["columns"]) for row in shown[name])
        assert found == Counter(tuple(map(plain, row)) for row in table["rows"]), name
