"""Tests that DuckDB reads each value of an exported Parquet file with its SQL type."""

from __future__ import annotations

from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.export.exported import RealTidb, export

duckdb = pytest.importorskip("duckdb")
pytestmark = pytest.mark.thorough

TABLES = ("shop.every_type", "shop.old_rows", "shop.bin_key", "shop.many")


def test_duckdb_reads_the_same_values_as_tidb_for_every_type(
    real_tidb: RealTidb, tmp_path: Path
) -> None:
    chosen = (part for name in TABLES for part in ("--filter", name))
    export(tmp_path / "out", "--db", real_tidb.store, "--format", "parquet", *chosen)
    kinds = set()
    for name in TABLES:
        table = real_tidb.said[name]
        read = duckdb.sql(f"SELECT * FROM '{tmp_path}/out/{name}.*.parquet' ORDER BY ALL")
        assert read.columns == table["columns"]
        found = [tuple(map(plain, row)) for row in read.fetchall()]
        types = [
            next(filter(None, map(type_in, column)), str) for column in zip(*found, strict=True)
        ]
        wanted = [tuple(map(of_type, types, row)) for row in table["rows"]]
        assert sorted(found, key=repr) == sorted(wanted, key=repr), name
        kinds.update(types)
    assert kinds == {int, Single, Decimal, datetime, str, bytes}


class Single(float):
    """A float rounded to 32 bits, so that all texts of one FLOAT value compare equal."""

    def __new__(cls, value: Any) -> Single:
        with np.errstate(over="ignore"):
            return super().__new__(cls, np.float32(value))


def plain(value: Any) -> Any:
    """Normalize a value for comparison: round floats to 32 bits, and drop time zones."""
    if isinstance(value, float):
        return Single(value)
    return value.replace(tzinfo=None) if isinstance(value, datetime) else value


def type_in(value: Any) -> type | None:
    return None if value is None else type(value)


def of_type(kind: type, value: Any) -> Any:
    """Convert a recorded SQL result to the Python type in which DuckDB returns it."""
    if value is None:
        return None
    if isinstance(value, dict):
        return bytes.fromhex(value["hex"])
    return kind.fromisoformat(value) if issubclass(kind, date) else kind(value)
