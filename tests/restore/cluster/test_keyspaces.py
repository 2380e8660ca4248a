"""Backups record keyspace names, and a restore never gives one tenant the data of another."""

from __future__ import annotations

import shutil

import pytest

from bkctl.clients.kv.raw_writes import RawChange, write_raw
from bkctl.clients.pd import PdClient
from bkctl.clients.pd_http.keyspace_names import fetch_keyspaces
from bkctl.clients.tikv import StoreClient
from bkctl.codec.memcomparable import encode
from bkctl.mvcc.format.keys import encode_ts
from bkctl.regions.keyspace import DEFAULT_KEYSPACE, Keyspace, merge_keyspaces
from bkctl.store.datadir.store_ident import API_V2
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.placement import CLUSTER_ID
from tests.support.inline_execution import inline
from tests.support.real_stores import unpack
from tests.support.ssh_hosts import SshHosts

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once", "one_process")]

NAMES = {0: "DEFAULT", 1: "shop", 3: "empty", 101: "billing"}
SHOP, BILLING = {b"r\0\0\1k": b"shop"}, {b"r\0\0\x65k": b"billing"}
ORDER = (
    "shop (ID 1), a placeholder (ID 2), empty (ID 3), 97 placeholders (IDs 4 to 100), "
    "billing (ID 101)."
)


def run(*words, code=0, env=None):
    done = bkctl(*words, env=env)
    assert done.code == code, done.stderr
    return done


def names(document):
    return {each["id"]: each["name"] for each in document.get("keyspaces", ())}


def back_up(home, *options, cluster_id=CLUSTER_ID):
    if not (home / "db").exists():
        with TikvStore(home / "db", cluster_id=cluster_id, api_version=API_V2) as store:
            for key, value in (SHOP | BILLING).items():
                store.put_raw(encode(key) + encode_ts(15), value + b"\0")
    source = "--db", home / "db", "--raw", "--region-map", "none"
    return run("backup", *source, "--storage", home / "repo", "--json", *options)


def restore(repository, cluster, *options, code=0):
    return run("restore", "--storage", repository, "--pd", cluster.pd_address, *options, code=code)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("pd"), stores=1, is_raw=True, api_version=2) as cluster:
        cluster.placement.keyspaces = NAMES
        yield cluster


@pytest.fixture(scope="module")
def repository(source, tmp_path_factory):
    home = tmp_path_factory.mktemp("backup")
    with inline():
        back_up(home, "--pd", source.pd_address, "--name", "full")
    return home / "repo"


@pytest.fixture
def target(tmp_path):
    with Cluster(tmp_path, stores=1, is_raw=True, api_version=2) as cluster:
        yield cluster


def test_a_matching_cluster_needs_no_warning(repository, target):
    target.placement.keyspaces = NAMES | {2: "unused-2", 102: "newer"}
    done = restore(repository, target)
    assert "keyspace billing (ID 101)" in done.stdout
    assert "keyspace" not in done.stderr
    assert target.raw_contents() == SHOP | BILLING
    assert names(restore(repository, target, "--as-new", "--json").document) == NAMES


@pytest.mark.parametrize("existing", [{1: "billing", 101: "shop"}, {1: "other"}, {2: "shop"}])
def test_a_contradicting_cluster_is_not_changed(repository, target, existing):
    target.placement.keyspaces |= existing
    for options in ((), ("--dry-run",), ("--into-nonempty",), ("--as-new",), ("--resume",)):
        refused = restore(repository, target, *options, code=2)
        assert "the backup has keyspace shop (ID 1), but the cluster has" in refused.stderr
        assert ORDER in refused.stderr
    assert (target.raw_contents(), len(list(target.state.regions))) == ({}, 1)


def test_advice_fills_gaps_and_continues_from_the_last_id(repository, target):
    assert ORDER in restore(repository, target, "--dry-run", "--keyspace", "billing").stderr
    target.placement.keyspaces |= {1: "shop", 2: "unused"}
    assert "ID: empty (ID 3), 97 " in restore(repository, target, "--dry-run").stderr
    target.placement.keyspaces[201] = "late"
    assert "already assigned higher IDs" in restore(repository, target, code=8).stderr


def test_a_name_selects_one_keyspace_despite_other_conflicts(repository, target):
    target.placement.keyspaces |= {1: "other", 101: "billing"}
    done = restore(repository, target, "--keyspace", "billing", "--json")
    assert (names(done.document), target.raw_contents()) == ({101: "billing"}, BILLING)
    for name in ("other", "\x1b[2J", ""):
        refused = restore(repository, target, "--keyspace", name, code=2)
        assert "\x1b" not in refused.stderr


def test_an_empty_keyspace_conflicts_only_if_keys_would_be_deleted(repository, target):
    target.placement.keyspaces = NAMES | {3: "other"}
    restore(repository, target)
    with PdClient(target.pd_address) as pd:
        write_raw(StoreClient(pd, API_V2), "", [RawChange(b"r\0\0\3k", b"other")])
    assert "other (ID 3)" in restore(repository, target, "--as-new", code=2).stderr


def test_names_work_without_a_cluster(repository, tmp_path):
    options = "--storage", repository, "--keyspace", "shop"
    assert "keyspace shop (ID 1)" in run("restore", *options, "--to", tmp_path / "db").stdout
    assert run("scan", *options).stdout == run("scan", *options[:-1], 1).stdout
    run("get", "6B", *options)
    assert "keyspace empty (ID 3)" in run("show", "--storage", repository).stdout


def test_names_survive_an_offline_incremental_a_merge_and_a_copy(source, tmp_path):
    back_up(tmp_path, "--pd", source.pd_address)
    done = back_up(tmp_path, "--incremental")
    assert names(done.document) == NAMES
    assert "newer than the base backup are not recorded" in done.stderr
    run("merge", "--storage", tmp_path / "repo", "--name", "merged")
    run("copy", tmp_path / "repo", tmp_path / "copy")
    assert (
        names(run("show", "merged", "--storage", tmp_path / "copy", "--json").document["report"])
        == NAMES
    )


def test_a_resumed_backup_records_names(source, tmp_path):
    back_up(tmp_path, "--name", "b")
    for name in ("backupmeta", "report.json"):
        (tmp_path / "repo/b" / name).unlink()
    done = back_up(tmp_path, "--name", "b", "--resume", "--pd", source.pd_address)
    assert names(done.document) == NAMES


def test_unknown_names_are_reported_and_never_taken_from_the_target(target, tmp_path):
    assert "keyspace names are not recorded" in back_up(tmp_path).stderr
    target.placement.keyspaces = NAMES
    refused = restore(tmp_path / "repo", target, "--keyspace", "shop", code=2)
    assert "records no keyspace names" in refused.stderr
    assert "cannot be checked" in restore(tmp_path / "repo", target).stderr


def test_names_of_another_cluster_are_not_recorded(source, tmp_path):
    done = back_up(tmp_path, "--pd", source.pd_address, "--gc-ttl", "0s", cluster_id=5)
    assert not names(done.document)
    assert "PD belongs to cluster" in done.stderr


def test_an_invalid_list_stops_a_restore_but_no_backup(repository, target, tmp_path):
    target.placement.keyspaces[1] = "\x1b[2J\ud800"
    done = back_up(tmp_path, "--pd", target.pd_address)
    assert "cannot record the keyspace names" in done.stderr
    assert "cannot compare" in restore(repository, target, code=2).stderr


def test_an_invalid_recorded_name_is_never_used(repository, target, tmp_path):
    copy = shutil.copytree(repository, tmp_path / "repo")
    report = copy / "full/report.json"
    report.write_text(report.read_text().replace('"shop"', '"$(id)"'))
    refused = restore(copy, target, "full", "--keyspace", "billing", code=5)
    done = restore(copy, target, "full", code=8)
    assert "cannot be checked" in done.stderr
    assert "$(id)" not in refused.stderr + done.stdout + done.stderr


def test_a_corrupt_file_is_reported_as_corruption(repository, target, tmp_path):
    copy = shutil.copytree(repository, tmp_path / "repo")
    for file in copy.rglob("*.sst"):
        file.write_bytes(bytes(file.stat().st_size))
    assert restore(copy, target, "--json", code=5).document["status"] == "damaged"


def test_pd_lists_keyspaces_in_pages_or_not_at_all(target):
    target.placement.keyspaces |= {each: f"k{each}" for each in range(1, 5000, 2)}
    assert len(fetch_keyspaces(target.pd_address)) == 2501
    target.state.version = "6.5.0"
    assert fetch_keyspaces(target.pd_address) == (DEFAULT_KEYSPACE,)


def test_the_newest_record_of_an_id_or_a_name_wins():
    older = Keyspace(1, "a"), Keyspace(2, "b"), Keyspace(3, "c")
    assert merge_keyspaces([older, [Keyspace(1, "b")]]) == (Keyspace(1, "b"), older[2])


def test_a_backup_of_one_keyspace_concerns_no_other(source, target, tmp_path):
    back_up(tmp_path, "--pd", source.pd_address, "--keyspace", 101)
    target.placement.keyspaces |= {1: "other", 101: "billing"}
    assert names(restore(tmp_path / "repo", target, "--json").document) == {101: "billing"}
    refused = restore(tmp_path / "repo", target, "--keyspace", "shop", code=2)
    assert "(it has billing)" in refused.stderr


def test_per_store_and_remote_backups_record_names(source, tmp_path, monkeypatch):
    (store,) = unpack("rawkv-v2", tmp_path)
    plain = run("backup", "--db", store, "--raw", "--storage", "noop://", "--json").document
    monkeypatch.setattr("tests.support.fake_cluster.web.CLUSTER_ID", plain["cluster_id"])
    storage = "--storage", tmp_path / "repo"
    part = "--part", "--db", store, "--raw", "--end-ts", plain["end_ts"], "--gc-ttl", "0s"
    run("backup", *part, *storage, "--name", "b", "--pd", source.pd_address)
    assert names(run("seal", "b", *storage, "--json").document) == NAMES
    with SshHosts(tmp_path) as hosts:
        hosts.add([store])
        env = {"HOME": str(tmp_path), "TIUP_HOME": "", "SSH_AUTH_SOCK": ""}
        remote = "--topology", "prod", "--ssh-accept-new", "--jobs", 1, "--gc-ttl", "0s"
        done = run(
            "backup", "--raw", *remote, *storage, "--pd", source.pd_address, "--json", env=env
        )
    assert names(done.document) == NAMES
