"""Wrong or unreadable data stays known until it is repaired, and unfinished writes are not read."""

import time
from contextlib import closing

import boto3
import pytest

from bkctl.codec.proto.raft_serverpb_pb2 import RegionLocalState
from bkctl.mvcc.scan import visible_versions
from examples.tikv_store import TikvStore, _Change, _versioned_key
from tests.storage.servers import s3_server
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.data import Change, StoreData
from tests.support.fake_cluster.read_back import pairs_in
from tests.support.fake_cluster.reading import Read, visible
from tests.support.fake_cluster.state import state_key
from tests.support.subprocess_runs import beside

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]
NOW = time.time()


def ago(days):
    return int((NOW - days * 86400) * 1000) << 18


def make(path, **ids):
    """Create a store in which `row` was written on each of the last ten days."""
    with TikvStore(path, **ids) as store:
        store.set_regions([(2, b"", b"", 5)])
        for key, day in [(b"old", 11), *((b"row", day) for day in range(10, -1, -1))]:
            store.must_prewrite_put(key, b"%0300d" % day, key, ago(day))
            store.must_commit(key, ago(day), ago(day) + 1)
    return path


def back_up(db, repo, days, *options, code=0):
    when = "--end-ts", ago(days), "--gc-safe-point", 1, "--name", f"{db.name}-{days}"
    done = bkctl("backup", "--db", db, "--storage", repo, *when, "--jobs", 1, "--json", *options)
    assert done.code == code, done.stderr
    return done


def status(repo, *options):
    return bkctl("status", "--storage", repo, "--json", *options).document["status"]


def names(repo):
    return sorted(each.parent.name for each in repo.glob("*/backupmeta"))


@pytest.fixture
def wrong_chain(tmp_path):
    """A good backup, and a chain of two whose full backup has been found to differ."""
    db, repo = make(tmp_path / "db"), tmp_path / "repo"
    for days, options in (8, ()), (7, ()), (6, ("--incremental",)):
        back_up(db, repo, days, *options)
    with TikvStore(db) as store:
        store._write(_Change("default", _versioned_key(b"old", ago(11)), bytes(300)))
    assert bkctl("verify", "db-7", "--storage", repo, "--against", db).code == 5
    return db, repo


@pytest.mark.parametrize("options", [("--incremental",), ("--start-ts", ago(6))])
def test_a_difference_lasts_until_the_next_backup_starts_a_new_chain(wrong_chain, options):
    db, repo = wrong_chain
    assert status(repo) == "inconsistent"
    assert (
        "wrong data" in bkctl("restore", "db-6", "--storage", repo, "--to", db.parent / "o").stderr
    )
    assert bkctl("prune", "--storage", repo, "--keep-last", 1).code == 0
    assert names(repo) == ["db-6", "db-7", "db-8"]
    assert back_up(db, repo, 5, *options).document["start_ts"] == 0
    assert status(repo) == "ok"
    assert back_up(db, repo, 4, "--incremental").document["base"] == "db-5"
    bkctl("prune", "--storage", repo, "--keep-last", 1)
    assert names(repo) == ["db-4", "db-5"]


def test_a_copy_and_a_merged_backup_inherit_a_difference(wrong_chain, tmp_path):
    _, repo = wrong_chain
    assert bkctl("copy", repo, tmp_path / "copy").code == 0
    assert bkctl("merge", "--storage", repo, "--name", "merged", "--overrule", "findings").code == 8
    bkctl("prune", "--storage", repo, "--keep-last", 1)
    assert names(repo) == ["db-8", "merged"]
    assert status(repo) == status(tmp_path / "copy") == "inconsistent"


def test_gc_does_not_make_a_full_backup_differ(tmp_path):
    back_up(db := make(tmp_path / "db"), repo := tmp_path / "repo", 9)
    with TikvStore(db) as store:
        store._write(_Change("write", _versioned_key(b"row", ago(10) + 1), None))
    verify = "verify", "--storage", repo, "--against", db, "--json", "--gc-safe-point"
    done = bkctl(*verify, ago(1))
    assert (done.code, done.document["differences"]["since"]["changed"]) == (0, 1)
    assert bkctl(*verify, ago(10)).code == 5
    assert (bkctl(*verify, ago(1)).code, status(repo)) == (0, "inconsistent")


@pytest.mark.parametrize("removal", [("prune", "--keep-last", 1), ("delete", "b-7")])
def test_a_removal_does_not_end_the_alarm_for_a_dead_job(tmp_path, removal):
    a, b = make(tmp_path / "a", cluster_id=77), make(tmp_path / "b", cluster_id=88)
    for db, days in (b, 7), (a, 6), (b, 0.01):
        back_up(db, repo := tmp_path / "repo", days)
    assert bkctl(*removal, "--storage", repo).code == 0
    assert (names(repo), status(repo, "--max-age", "26h")) == (["a-6", "b-0.01"], "stale")


def test_status_knows_of_an_archived_data_file(tmp_path, monkeypatch):
    for name in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
        monkeypatch.setenv(name, "dummy")
    with s3_server() as endpoint:
        url, s3 = f"s3://bucket/b?endpoint={endpoint}", boto3.client("s3", endpoint_url=endpoint)
        back_up(make(tmp_path / "db"), url, 1)
        files = (e for e in s3.list_objects_v2(Bucket="bucket")["Contents"] if ".sst" in e["Key"])
        place = {"Bucket": "bucket", "Key": min(files, key=lambda each: each["Size"])["Key"]}
        data = s3.get_object(**place)["Body"].read()
        s3.put_object(**place, Body=data, StorageClass="DEEP_ARCHIVE")
        assert (status(url), status(f"{url}&storage-class=DEEP_ARCHIVE")) == ("damaged", "ok")
        assert bkctl("verify", "--storage", url).code == 1
        s3.put_object(**place, Body=data)
        assert status(url) == "damaged"
        assert (bkctl("verify", "--storage", url).code, status(url)) == (0, "ok")


def test_a_region_in_a_flashback_is_locked_from_its_start_on(tmp_path):
    db = make(tmp_path / "db")
    with closing(StoreData(db)) as data:
        record = RegionLocalState.FromString(data.get("raft", state_key(2)))
        record.region.is_in_flashback, record.region.flashback_start_ts = True, ago(5)
        data.write([Change("raft", state_key(2), record.SerializeToString())])
    for source in "store", "none":
        done = back_up(db, tmp_path / source, 4, "--region-map", source, code=4)
        assert f"--end-ts {ago(5) - 1}" in done.stderr
    assert back_up(db, tmp_path / "repo", 6).document["total_kvs"] == 2


@pytest.mark.parametrize("options", [(), ("--skip-file-check",)])
def test_a_later_gc_fence_hides_no_restored_row(tmp_path, monkeypatch, options):
    db, rows = make(tmp_path / "db"), {b"old": b"%0300d" % 11, b"row": b"%0300d" % 10}
    with TikvStore(db) as store:
        store.must_rollback(b"row", ago(10) + 1, protected=True)
    back_up(db, tmp_path / "new", 9)
    assert pairs_in(tmp_path / "new") == rows
    # An earlier release saved the fence, as br does.
    monkeypatch.setattr(visible_versions, "without_fence", lambda value: value)
    back_up(db, old := tmp_path / "old", 9)
    assert bkctl("restore", "--storage", old, "--to", tmp_path / "out", *options).code == 0
    with closing(StoreData(tmp_path / "out")) as data:
        assert visible(data, b"", b"", Read(ago(0))) == rows
    with Cluster(tmp_path / "cluster", stores=1) as cluster:
        done = beside("restore", "--storage", old, "--pd", cluster.pd_address, *options)
        assert (done.returncode, cluster.contents()) == (0, rows), done.stderr
    assert (bkctl("verify", "--storage", old).code, list(pairs_in(old))) == (0, [b"old"])
