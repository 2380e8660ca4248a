"""Tests that a backup of the wrong kind of store is refused, or warns."""

import json

import pytest
from rocksdict import Options, Rdict

from examples.tikv_store import TikvStore
from tests.support.console import bkctl

pytestmark = pytest.mark.usefixtures("one_process")


def plain_rocksdb(path, keys):
    with Rdict(str(path), Options(raw_mode=True)) as db:
        for key in keys:
            db[key] = b"value"
    return path


@pytest.fixture
def store(tmp_path):
    with TikvStore(tmp_path / "store") as made:
        made.set_regions([(2, b"", b"", 5)])
        made.must_prewrite_put(b"key", b"long" * 100, b"key", 10)
        made.must_commit(b"key", 10, 11)
        made.flush()
    return made.path


@pytest.mark.parametrize(
    ("keys", "code"), [([b"anna", b"zoe"], 2), ([b"zoe", b"{"], 2), ([b"z1", b"z2"], 0)]
)
def test_keys_without_the_prefix_of_tikv_are_refused(tmp_path, keys, code):
    source = "--db", plain_rocksdb(tmp_path / "db", keys), "--raw", "--region-map", "none"
    done = bkctl("backup", *source, "--storage", tmp_path / "repository")
    assert (done.code, "not a TiKV store" in done.stderr) == (code, bool(code))


def test_store_without_region_metadata_names_the_option(tmp_path):
    done = bkctl("ranges", "--db", plain_rocksdb(tmp_path / "db", [b"z1"]), "--raw")
    assert (done.code, "--region-map none" in done.stderr) == (2, True)


@pytest.mark.parametrize(("keys", "code"), [((), 2), (("--start-key", "00"), 0)])
def test_raw_backup_of_transactional_data_needs_a_key_range(store, tmp_path, keys, code):
    done = bkctl("backup", "--db", store, "--raw", *keys, "--storage", tmp_path / "repository")
    assert (done.code, "has transactional data" in done.stderr) == (code, True)


def raw_store(path, values):
    with TikvStore(path) as made:
        made.set_regions([(2, b"", b"", 5)])
        for number, value in enumerate(values):
            made.put_raw(b"key%d" % number, value)
    return path


def test_transactional_backup_of_raw_data_is_refused(tmp_path):
    done = bkctl("backup", "--db", raw_store(tmp_path / "db", [b"v"]), "--storage", tmp_path / "r")
    assert (done.code, "only RawKV data" in done.stderr) == (2, True)


@pytest.mark.parametrize(
    ("values", "code"),
    [
        ([b"plain text"] * 300, 0),
        ([bytes(8), bytes(8), b"short"], 0),
        ([b"v" + bytes(8), b"v" + (1_800_000_000).to_bytes(8, "big"), b"\xff" * 9] * 100, 2),
    ],
)
def test_the_values_decide_if_the_ttl_setting_is_lost(tmp_path, values, code):
    store = raw_store(tmp_path / "db", values)
    assert not (store / "last_tikv.toml").exists()
    backup = "backup", "--db", store, "--raw", "--storage", "noop://", "--warnings-only"
    done = bkctl(*backup)
    assert done.code == code
    assert "--api-version v1ttl" in done.stderr if code else not done.stderr
    assert bkctl(*backup, "--api-version", "v1").code == 0


def test_region_map_needs_only_ids_and_keys(store, tmp_path):
    (tmp_path / "map.json").write_text(
        json.dumps({"regions": [{"id": 2, "start_key": "", "end_key": ""}]})
    )
    for source in (), ("--db", store):
        assert bkctl("ranges", "--region-map", tmp_path / "map.json", *source).code == 0
