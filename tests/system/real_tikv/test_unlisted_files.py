"""Take each SST file of a real store off its MANIFEST, and run the doctor on that store alone."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.support import unlisted_files as unlist
from tests.support.console import bkctl
from tests.support.soak import IS_SOAK, some
from tests.system.real_tikv.conftest import Unpacked

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

TOOLS = (unlist.by_hand, unlist.like_ldb, unlist.without_trace)


def linked(store: Path, copy: Path) -> Path:
    return Path(shutil.copytree(store, copy, copy_function=os.link))


def doctor(store: Path) -> dict[str, Any]:
    found: dict[str, Any] = bkctl(
        "doctor", "--db", store, "--storage", store.with_suffix(".backup"), "--jobs", 1, "--json"
    ).document
    return found


@pytest.mark.parametrize(
    "name", some("txn-titan", soak=("tidb85", "one", "titan", "dead3", "restarted"))
)
def test_the_rows_of_an_unlisted_file_are_saved(
    unpacked: Unpacked, tmp_path: Path, name: str
) -> None:
    intact, random = unpacked(name)[0], Random(name)
    truth = doctor(linked(intact, tmp_path / "intact"))
    assert truth["stores"][0]["state"] == "ok"
    files = unlist.live_files(intact / "db")
    for file in files if IS_SOAK else random.sample(files, 1):
        store = linked(intact, tmp_path / str(file.number))
        # Overwritten records of other column families leave no evidence in the file alone.
        tool = random.choice(TOOLS if file.family in ("write", "default") else TOOLS[:2])
        tool(store / "db", file)
        case = f"{tool.__name__}, {file.name}"
        plain = bkctl("backup", "--db", store, "--storage", "noop://", "--allow-minority")
        assert (plain.code, file.name in plain.stderr) == (1, True), case
        found = doctor(store)
        assert any(file.name in each for each in found["stores"][0]["damage"]), case
        saved = bkctl(*found["arguments"], "--json")
        assert (saved.code, saved.document["total_kvs"]) == (8, found["total_kvs"]), case
        # A lock is not resolved by uncertain keys, so its key is lost.
        assert all("lock" in each["reason"] for each in found["lost"]), case
        assert 0 <= truth["total_kvs"] - found["total_kvs"] <= len(found["lost"]), case


def test_missing_values_are_named_by_table_and_row(unpacked: Unpacked, tmp_path: Path) -> None:
    store = linked(unpacked("tidb85")[0], tmp_path / "store")
    (file,) = (each for each in unlist.live_files(store / "db") if each.number == 23)
    unlist.without_trace(store / "db", file)
    (store / "db" / file.name).unlink()
    found = doctor(store)
    assert (found["status"], found["expected_exit_code"]) == ("damaged", 8)
    assert "mysql.tidb_ddl_history" in found["affected"]["lost"]["tables"]
    conditions = [rows["where"] for each in found["lost"] for rows in each["row_ranges"]]
    assert any("`job_id`" in each for each in conditions)


@pytest.mark.skipif(not IS_SOAK, reason="other tests cover the repair from replicas")
def test_other_replicas_replace_an_unlisted_file(unpacked: Unpacked, tmp_path: Path) -> None:
    def backup(stores: list[Path]) -> dict[str, Any]:
        done = bkctl("backup", "--db", *stores, "--storage", "noop://", "--json")
        assert done.code == 0, done.stderr
        return dict(done.document)

    intact = unpacked("txn-three")
    truth = backup(intact)
    for file in unlist.live_files(intact[0] / "db"):
        store = linked(intact[0], tmp_path / str(file.number))
        unlist.like_ldb(store / "db", file)
        found = backup([store, *intact[1:]])
        assert (found["total_kvs"], found["crc64xor"]) == (truth["total_kvs"], truth["crc64xor"])
        assert file.name in str(found["repairs"])
