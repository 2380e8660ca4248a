"""Tests that a backup of the wrong kind of store is refused."""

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


@pytest.mark.parametrize("options", [(), ("--start-key", "00"), ("--skip-damaged",)])
def test_raw_backup_of_transactional_keys_is_refused(store, tmp_path, options):
    done = bkctl("backup", "--db", store, "--raw", *options, "--storage", tmp_path / "repository")
    assert (done.code, "has transactional data" in done.stderr) == (2, True)


def test_raw_export_of_transactional_keys_is_refused(store, tmp_path):
    done = bkctl("export", "--db", store, "--raw", "--to", tmp_path / "rows")
    assert (done.code, "has transactional data" in done.stderr) == (2, True)


def test_raw_keys_between_transactional_keys_cause_no_warning(tmp_path):
    with TikvStore(tmp_path / "store") as made:
        made.set_regions([(2, b"", b"", 5)])
        for key in (b"a", b"z"):
            made.must_prewrite_put(key, b"long" * 100, key, 10)
            made.must_commit(key, 10, 11)
        made.put_raw(b"m", b"value")
        made.flush()
    keys = "--raw", "--start-key", b"m".hex(), "--end-key", b"n".hex()
    done = bkctl("backup", "--db", made.path, *keys, "--storage", "noop://", "--json")
    assert (done.code, done.document["total_kvs"], "warning" in done.stderr) == (0, 1, False)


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
