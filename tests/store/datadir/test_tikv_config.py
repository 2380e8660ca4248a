"""A `last_tikv.toml` that a full disk has emptied or truncated does not change RawKV values."""

import json

import pytest

from bkctl.store.datadir.tikv_config import NAME, read_tikv_config
from tests.support.console import bkctl
from tests.support.real_stores import unpack


def back_up(store, *options):
    how = "--raw", "--storage", "noop://", "--jobs", 1, "--json", "--warnings-only"
    return bkctl("backup", "--db", store, *how, *options)


def totals(done):
    assert done.code == 0, done.stderr
    report = json.loads(done.stdout)
    return report["total_kvs"], report["total_bytes"]


@pytest.mark.parametrize("text", ["", "[log]\nlevel = 'info'\n[storage]\n"])
def test_a_file_without_settings_counts_as_missing(tmp_path, text):
    (tmp_path / NAME).write_text(text)
    assert read_tikv_config(tmp_path / "db") is None


@pytest.mark.thorough
def test_rocksdb_options_stand_in_for_the_ttl_setting(tmp_path):
    store = unpack("rawkv-v1ttl", tmp_path)[0]
    wanted, text = totals(back_up(store)), (store / NAME).read_text()
    for rest in text.partition("enable-ttl")[0], "":
        (store / NAME).write_text(rest)
        assert totals(done := back_up(store)) == wanted
        assert not done.stderr
    for path in store.glob("db/OPTIONS-*"):
        path.unlink()
    done = back_up(store)
    assert done.code == 2
    assert "specify --api-version" in done.stderr
    assert totals(back_up(store, "--api-version", "v1ttl")) == wanted
