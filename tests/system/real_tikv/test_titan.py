"""Tests backups of a real TiKV store with Titan enabled (the default) against
TiKV's own backups.
"""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from tests.support.console import bkctl
from tests.support.real_stores import truth
from tests.support.soak import some
from tests.system.real_tikv.by_rows import reading_rows
from tests.system.real_tikv.conftest import Unpacked

pytestmark = pytest.mark.thorough

# A full backup, an incremental one, and one of some keys.
WINDOWS = some("full2", "inc13", "mid", soak=("full1", "full3", "inc12"))
FIGURES = ("total_kvs", "total_bytes", "crc64xor")


@pytest.fixture
def store(unpacked: Unpacked) -> Path:
    return unpacked("txn-titan")[0]


def run(*args: object) -> str:
    """Run a bkctl command that must succeed, and return its stdout."""
    outcome = bkctl(*args)
    assert outcome.code == 0, outcome.stderr
    return outcome.stdout


def backup(store: Path, at: list[object], window: dict[str, Any], *more: object) -> dict[str, Any]:
    return figures(run("backup", *source(store), *at, *options(window), *more))


def figures(report: str) -> dict[str, Any]:
    return {key: json.loads(report)[key] for key in FIGURES}


def source(store: Path) -> list[object]:
    return ["--db", store, "--region-map", "store", "--json"]


def options(window: dict[str, Any]) -> list[object]:
    given: list[object] = ["--start-ts", window["start_ts"], "--end-ts", window["end_ts"]]
    for name in ("start_key", "end_key"):
        if window[name]:
            given += ["--" + name.replace("_", "-"), window[name]]
    return given


@pytest.mark.parametrize(("way", "jobs"), some(("columns", 2), ("rows", 1), soak=(("columns", 1),)))
def test_backups_match_tikvs(tmp_path: Path, store: Path, way: str, jobs: int) -> None:
    for window in truth("txn-titan")["windows"]:
        if window["name"] not in WINDOWS:
            continue
        at = ["--storage", tmp_path / window["name"], "--jobs", jobs]
        with reading_rows() if way == "rows" else nullcontext(set[str]()) as told:
            found = backup(store, at, window)
        assert found == {key: window[key] for key in FIGURES}
        assert told == (set() if way == "columns" else {"default: rows", "write: rocksdb"})


@pytest.mark.usefixtures("at_once")
def test_a_chain_is_verified_merged_and_restored(tmp_path: Path, store: Path) -> None:
    windows = {window["name"]: window for window in truth("txn-titan")["windows"]}
    incremental = windows["inc13"]
    full = {**windows["full1"], "end_key": incremental["end_key"]}
    at: list[object] = ["--storage", tmp_path / "repo"]
    backup(store, [*at, "--name", "full"], full)
    backup(store, [*at, "--name", "incr"], incremental)
    run("verify", *at, "--all", "--level", "deep")
    for name in some("incr", soak=("full",)):
        run("verify", *at, name, "--against", store, "--region-map", "store")
    merged = run("merge", *at, "incr", "--name", "merged", "--json")
    assert figures(merged) == {key: windows["full3"][key] for key in FIGURES}
    restored = tmp_path / "restored"
    run("restore", *at, "incr", "--to", restored)
    run("verify", *at, "merged", "--against", restored)
