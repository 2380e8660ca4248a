"""Tests that RawKV backups of a real TiKV have the counts, sizes and checksums of TiKV's own."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from bkctl.codec.tso import parse_timestamp
from tests.support.console import bkctl
from tests.support.real_stores import raw_pairs, truth
from tests.support.soak import some
from tests.support.source.raw_histories import held
from tests.system.real_tikv.conftest import Unpacked

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(
    ("name", "jobs"),
    some(("rawkv-v1", 1), ("rawkv-v1ttl", 2), soak=(("raw-V1", 2), ("raw-V1TTL", 1))),
)
def test_rawkv_totals_match_tikvs(unpacked: Unpacked, tmp_path: Path, name: str, jobs: int) -> None:
    (store,) = unpacked(name)
    options = ["--db", store, "--region-map", "store", "--raw", "--jobs", jobs, "--name", "b"]
    done = bkctl("backup", *options, "--storage", tmp_path / "repo", "--json")
    assert done.code == 0, done.stderr
    report = json.loads(done.stdout)
    told = {key: report[key] for key in ("total_kvs", "total_bytes", "crc64xor")}
    assert told == truth(name)["raw"]
    at = ["--storage", tmp_path / "repo", "b"]
    assert bkctl("verify", *at, "--level", "deep").code == 0
    against = bkctl("verify", *at, "--against", store, "--region-map", "store")
    assert against.code == 0, against.stdout


@pytest.mark.usefixtures("at_once")
@pytest.mark.parametrize("jobs", some(2, soak=(1,)))
def test_an_api_v2_rawkv_backup_has_only_live_keys(
    unpacked: Unpacked, tmp_path: Path, jobs: int
) -> None:
    (store,) = unpacked("rawkv-v2")
    repository = tmp_path / "repo"
    options = ["--db", store, "--region-map", "store", "--raw", "--jobs", jobs, "--name", "b"]
    assert bkctl("backup", *options, "--storage", repository, "--keyspace", 0).code == 0
    at = ["--storage", repository, "b"]
    assert bkctl("verify", *at, "--level", "deep").code == 0
    assert bkctl("verify", *at, "--against", store, "--region-map", "store").code == 0
    assert bkctl("restore", *at, "--to", tmp_path / "restored").code == 0
    found = held(tmp_path / "restored", parse_timestamp("now"))
    assert found == raw_pairs("rawkv-v2")
    for keyspace, told in ((0, found), (1, {})):
        target = tmp_path / f"keyspace-{keyspace}"
        assert bkctl("restore", *at, "--to", target, "--keyspace", keyspace).code == 0
        assert held(target, parse_timestamp("now")) == told
