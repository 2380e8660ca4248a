"""Tests that data backed up without a Raft quorum is never treated as complete in a chain."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.backup.real_parts import figures
from tests.support.console import bkctl
from tests.support.real_stores import truth
from tests.system.real_tikv.conftest import Unpacked

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

# Before the cluster's last writes, and before its locks.
END = truth("txn-three")["checkpoints"][1]
# The stale store has missed one split.
REGIONS = len(truth("txn-three")["region_ids"]) - 1


def back_up(stores: list[Path], repository: Path, *given: object) -> tuple[int, str, str]:
    command = ["backup", "--json", "--progress", "none", "--region-map", "store"]
    dbs = [word for store in stores for word in ("--db", store)]
    done = bkctl(*command, *dbs, "--storage", repository, *given)
    return done.code, done.stdout, done.stderr


def test_a_backup_without_a_quorum_is_never_reported_as_complete(
    unpacked: Unpacked, tmp_path: Path
) -> None:
    stores, repository = unpacked("txn-three"), tmp_path / "repository"
    first = ("--name", "a", "--end-ts", END)
    assert back_up(stores[2:], repository, *first)[0] == 3
    assert back_up(stores[2:], repository, *first, "--resume", "--allow-minority")[0] == 2
    code, out, _ = back_up(
        stores[2:], repository, "--name", "b", "--end-ts", END, "--allow-minority"
    )
    assert (code, len(json.loads(out)["minority"])) == (7, REGIONS)
    status = bkctl("status", "--storage", repository, "--json")
    assert (status.code, status.document["status"]) == (5, "incomplete")
    # What follows is compared with it, so that nothing it lacks stays hidden, and is no better.
    again = ("--incremental", "--end-ts", END + 1, "--name", "c", "--allow-minority")
    code, out, err = back_up(stores[2:], repository, *again)
    following = json.loads(out)
    assert (code, following["base"], following["complete_through"]) == (7, "b", 0), err
    assert all(each["compared"] for each in following["covered"])
    done = bkctl("merge", "--storage", repository, "--json", "--progress", "none", "--name", "m")
    merged = done.document
    assert (done.code, merged["complete_through"]) == (7, 0)
    for name in "c", "m":
        for command in (
            ("restore", name, "--to", tmp_path / "db", "--dry-run"),
            ("export", name, "--to", tmp_path / "rows", "--dry-run"),
            ("scan", name, "--limit", 1),
            ("get", "74", name),
        ):
            done = bkctl(*command, "--storage", repository)
            assert (done.code, done.stderr.count("without a Raft quorum")) == (7, 1), done.stderr
    full = ("--end-ts", END + 1, "--allow-minority")
    code, out, err = back_up(stores[2:], tmp_path / "other", *full)
    assert (code, figures(merged)) == (7, figures(json.loads(out))), err


def test_a_later_complete_backup_ends_the_doubt(unpacked: Unpacked, tmp_path: Path) -> None:
    stores, repository = unpacked("txn-three"), tmp_path / "repository"
    code, out, _ = back_up(stores[2:], repository, "--end-ts", END, "--allow-minority")
    assert code == 7
    caught_up = "--store-id", json.loads(out)["store_id"]
    code, out, err = back_up(stores, repository, "--end-ts", END + 1, "--incremental", *caught_up)
    assert (code, json.loads(out)["start_ts"]) == (0, END), err
    assert bkctl("scan", "--storage", repository).code == 0
