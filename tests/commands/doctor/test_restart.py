"""Test when the doctor says that a cluster can start again without a restore."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.commands import Change, Command, Peer, Split
from tests.support.console import bkctl
from tests.support.crashed_stores import Log, made, region, write

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

WRITE = write(b"a", 1, b"value")
THREE = (1, 2, 3)


@pytest.fixture(autouse=True)
def _in_own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def cluster(
    given: Sequence[int], voters: Sequence[int] = THREE, tail: Sequence[Command] = ()
) -> list[Path]:
    """Create stores with one Region, whose log ends with entries that none knows as committed."""
    log = Log([WRITE, *tail], 1, region(stores=voters))
    return [made(Path(f"tikv{number}").resolve(), log, number=number) for number in given]


def examine(stores: Sequence[object]) -> dict[str, Any]:
    found: dict[str, Any] = bkctl("doctor", "--db", *stores, "--json").document
    return found


def test_the_allocation_id_exceeds_the_ids_in_unapplied_entries() -> None:
    highest = 7_000_000_000_000
    (store,) = cluster([1], tail=[Split(b"m", 50, (51, highest, 53), True)])
    (store / "last_tikv.toml").write_text(
        'pd.endpoints = ["a:1", "https://b:2"]\n'
        'security = {ca-path = "/ca", cert-path = "/cert", key-path = "/my key"}\n'
    )
    found = examine([store])
    recovery, cluster_id = found["pd_recover"], found["stores"][0]["cluster_id"]
    assert (recovery["highest_id"], recovery["alloc_id"]) == (highest, highest + 10**10)
    assert recovery["command"] == (
        "pd-recover --endpoints https://a:1,https://b:2 --cacert /ca --cert /cert --key '/my key' "
        f"--cluster-id {cluster_id} --alloc-id {highest + 10**10}"
    )
    assert (recovery["reset_ts_command"], found["remove_store"]) == (None, None)


def test_the_tso_is_moved_past_commits_in_the_future() -> None:
    log = Log([write(b"a", 50_000_000, b"value")], 1, region(stores=[1]))
    recovery = examine([made(Path("tikv").resolve(), log)])["pd_recover"]
    assert recovery["alloc_id"] == 11 + 10**8
    assert int(recovery["reset_ts_command"].split('"')[3]) > recovery["newest_commit_ts"] > 0


def test_one_damaged_store_of_three_can_be_removed() -> None:
    stores = cluster(THREE)
    shutil.rmtree(stores[1] / "raft-engine")
    text = bkctl("doctor", "--db", *stores).stdout
    assert "No restore is needed: every Region has a quorum without store 2" in text
    assert "add an empty TiKV store" in text
    assert "  pd-ctl --pd http://PD_ADDRESS:2379 store delete 2\n" in text


@pytest.mark.parametrize(
    ("given", "voters", "tail"),
    [
        pytest.param((1, 2, 3, 4), (1, 2, 3, 4, 5), (), id="a store was not seen"),
        pytest.param(THREE, THREE, [Change((("remove", Peer(13, 3)),))], id="a voter is leaving"),
    ],
)
def test_no_removal_is_advised_without_proof(
    given: Sequence[int], voters: Sequence[int], tail: Sequence[Command]
) -> None:
    stores = cluster(given, voters, tail)
    (stores[1] / "db" / "CURRENT").unlink()
    found = examine(stores)
    assert (found["expected_exit_code"], found["remove_store"]) == (0, None)


def test_a_wrong_path_is_no_reason_to_remove_a_store() -> None:
    found = examine([*cluster([1, 2]), "typo"])
    assert (found["expected_exit_code"], found["remove_store"]) == (0, None)
