"""Tests reading acknowledged writes and live RawKV keys from backups of a real TiKV."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.repository.read.chain_reader import KeyState, open_chain
from bkctl.storage.url import open_storage, parse_storage
from tests.support.console import bkctl
from tests.support.real_stores import acked_writes, raw_pairs, truth
from tests.system.real_tikv.conftest import Unpacked

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]


def backed_up(store: Path, tmp_path: Path, *options: object) -> str:
    repository = str(tmp_path / "repo")
    arguments = ("--db", store, "--region-map", "store", "--storage", repository)
    done = bkctl("backup", *arguments, "--name", "b", "--progress", "none", *options)
    assert done.code == 0, done.stderr
    return repository


def test_acknowledged_writes_are_read_one_by_one(unpacked: Unpacked, tmp_path: Path) -> None:
    window = next(each for each in truth("txn-titan")["windows"] if each["name"] == "acked")
    keys = ("--start-key", window["start_key"], "--end-key", window["end_key"])
    repository = backed_up(unpacked("txn-titan")[0], tmp_path, "--end-ts", window["end_ts"], *keys)
    last = {key: (value, ts) for key, value, ts in acked_writes("txn-titan")}
    with open_storage(parse_storage(repository)) as storage:
        reader = open_chain(storage)
        for key in sorted(last)[::7]:
            answer = reader.get(key)
            assert (answer.value, answer.commit_ts) == last[key]


@pytest.mark.parametrize("name", ["rawkv-v1", "rawkv-v1ttl"])
def test_raw_pairs_are_read_as_they_were_put(name: str, unpacked: Unpacked, tmp_path: Path) -> None:
    repository = backed_up(unpacked(name)[0], tmp_path, "--raw")
    pairs = raw_pairs(name)
    with open_storage(parse_storage(repository)) as storage:
        reader = open_chain(storage)
        assert {each.key: each.value for each in reader.scan(b"", b"")} == pairs
        for key in sorted(pairs)[::97]:
            assert reader.get(key).value == pairs[key]
            assert reader.get(key + b"\0").state is KeyState.NOT_FOUND
