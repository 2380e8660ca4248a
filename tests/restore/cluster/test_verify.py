"""`restore --pd` verifies by default, accepts valid chains, and finds real differences."""

from __future__ import annotations

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from bkctl.clients.checksum import Checksums
from bkctl.clients.kv.raw_writes import RawChange, write_raw
from bkctl.clients.kv.transaction import Transaction
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.errors import ClusterError
from bkctl.restore.cluster.checks.preflight import Reader
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.cluster.verify import ExpectedSource, ReadBack
from bkctl.restore.reset.run import _ResetRun
from bkctl.store.datadir.store_ident import API_NAMES, API_V1, API_V1TTL, API_V2
from bkctl.ui.progress.transfer import TransferLine
from examples.tikv_store import TikvStore
from tests.restore.into_cluster import Archive, restore
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.inline_execution import inline
from tests.support.take_backup import backup
from tests.tidb.stores import START_TS

pytestmark = pytest.mark.usefixtures("at_once")


@pytest.fixture(scope="module")
def chain(tmp_path_factory: pytest.TempPathFactory) -> Archive:
    """Return a chain in which only the incremental backup has a file, with a delete record."""
    folder = tmp_path_factory.mktemp("chain")
    with TikvStore(folder / "store") as store:
        for ts, key in ((START_TS + 10, b"deleted"), (START_TS + 20, b"kept")):
            store.must_prewrite_put(key, b"value", key, ts)
            store.must_commit(key, ts, ts + 1)
        store.must_prewrite_delete(b"deleted", b"deleted", START_TS + 30)
        store.must_commit(b"deleted", START_TS + 30, START_TS + 31)
    paths = folder / "store", folder / "backups"
    with inline():
        backup(*paths, end_ts=START_TS, name="full")
        backup(*paths, start_ts=START_TS, end_ts=START_TS + 40, name="incremental")
    return Archive(folder / "backups", ({}, {b"kept": b"value"}))


def test_delete_records_are_not_counted_as_pairs(chain: Archive, tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        done = restore(chain, cluster, tmp_path, "--verify", "--json")
        assert done.code == 0, done.stdout
        assert done.document["pairs_read_back"] == 1
        assert cluster.contents() == chain.contents[1]


def test_an_extra_pair_is_still_a_difference(chain: Archive, tmp_path: Path) -> None:
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.commit(b"extra", START_TS + 2, START_TS + 3, b"value")
        done = restore(chain, cluster, tmp_path, "--verify", "--json", "--into-nonempty")
        assert done.code == 5
        (difference,) = done.document["differences"]
        assert (difference["expected"]["kvs"], difference["found"]["kvs"]) == (1, 2)


@pytest.mark.thorough
@pytest.mark.parametrize("why", ["", "--skip-file-check", "busy"])
def test_pairs_are_read_back_only_if_tikv_cannot_be_asked(archive, tmp_path, monkeypatch, why):
    batches, read = Reader.batches, []

    def counted(*arguments):
        for batch in batches(*arguments):
            read.append(len(batch))
            yield batch

    def refuse(*arguments):
        raise ClusterError("busy")

    monkeypatch.setattr(Reader, "batches", counted)
    if why == "busy":
        monkeypatch.setattr(Checksums, "of", refuse)
    with Cluster(tmp_path, stores=1) as cluster:
        more = [why] if why.startswith("--") else []
        done = restore(archive, cluster, tmp_path, "--verify", "--json", *more)
    assert (done.code, done.document["pairs_read_back"]) == (0, len(archive.contents[1]))
    assert sum(read) == (len(archive.contents[1]) if why else 0)


def test_a_key_beyond_any_checksum_request_is_a_difference(chain, tmp_path):
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.commit(b"\xff" * 300, START_TS + 2, START_TS + 3, b"value")
        assert restore(chain, cluster, tmp_path, "--verify", "--into-nonempty").code == 5


def test_a_store_that_answers_before_its_first_heartbeat_is_not_called_down(chain, tmp_path):
    with Cluster(tmp_path, stores=1) as cluster:
        cluster.state.stores[1].state_name = "Down"
        done = restore(chain, cluster, tmp_path)
    assert (done.code, "is Down" in done.stderr) == (0, False)


def test_the_full_backup_is_not_read_again_and_progress_is_shown(archive, tmp_path, monkeypatch):
    read, late, shown = ExpectedSource.read, [], []

    def counted(self, storage, now=0):
        late.append(bool(now) or not any(each.replacements for each in self.excerpt.layers))
        return read(self, storage, now)

    monkeypatch.setattr(ExpectedSource, "read", counted)
    monkeypatch.setattr(TransferLine, "show", lambda self, progress: shown.append(progress))
    with Cluster(tmp_path, stores=1) as cluster:
        assert restore(archive, cluster, tmp_path, "--verify").code == 0
    assert set(late) == {False}
    for step in ("loading", "verifying"):
        shares = [each.share for each in shown if each.step == step]
        assert (shares[0], shares[-1], shares) == (0, pytest.approx(1), sorted(set(shares)))


@pytest.mark.parametrize(
    ("options", "code"), [((), 5), (("--no-verify",), 0), (("--into-nonempty",), 0)]
)
def test_lost_data_is_found_by_default(chain, tmp_path, monkeypatch, options, code):
    monkeypatch.setattr(Loader, "load_all", lambda *arguments: None)
    with Cluster(tmp_path, stores=1) as cluster:
        done = restore(chain, cluster, tmp_path, *options)
    assert done.code == code
    assert ("not compared" in done.stdout) == ("--into-nonempty" in options)


def test_an_interrupted_verification_is_resumed(chain, tmp_path, monkeypatch):
    def fail(*arguments):
        raise ClusterError("the store is down")

    with Cluster(tmp_path, stores=1) as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(ReadBack, "run", fail)
            failed = restore(chain, cluster, tmp_path)
        assert (failed.code, "not verified" in failed.stderr) == (1, True)
        done = restore(chain, cluster, tmp_path, "--resume", "--json")
    assert (done.code, done.document["pairs_read_back"]) == (0, 1)


def test_a_restore_into_a_directory_accepts_no_verify(chain, tmp_path):
    done = bkctl("restore", "--storage", chain.repository, "--to", tmp_path / "db", "--no-verify")
    assert done.code == 0, done.stderr


def raw_cluster(folder: Path, version: int) -> Cluster:
    return Cluster(folder, stores=1, api_version=version, is_raw=version != API_V2)


def write(cluster: Cluster, version: int, *changes: RawChange) -> None:
    with PdClient(cluster.pd_address) as pd:
        write_raw(
            StoreClient(pd, API_V2 if version == API_V2 else API_V1, is_raw=True), "", changes
        )


def raw_archive(folder: Path, version: int, *changes: RawChange) -> Archive:
    with raw_cluster(folder / "old", version) as old:
        write(old, version, *changes)
        source = "--db", old.store_path(1), "--region-map", "none", "--storage", folder / "repo"
        done = bkctl("backup", *source, "--raw", "--api-version", API_NAMES[version].lower())
    assert done.code == 0, done.stderr
    return Archive(folder / "repo", ({}, {}))


@pytest.mark.parametrize(
    ("version", "other", "pairs"),
    [
        (API_V1, b"", 1),
        (API_V1, b"r\0\0\0z", None),
        (API_V2, b"r\0\0\1z", 1),
        (API_V2, b"r\0\0\0z", None),
    ],
)
def test_rawkv_data_is_verified_unless_it_has_neighbors(tmp_path, version, other, pairs):
    archive = raw_archive(tmp_path, version, RawChange(b"r\0\0\0k", b"v"))
    keys = "--start-key", b"r\0\0\0a".hex(), "--end-key", b"r\0\0\0m".hex()
    with raw_cluster(tmp_path / "new", version) as new:
        if other:
            write(new, version, RawChange(other, b"v"))
        done = restore(archive, new, tmp_path, "--json", *keys)
    assert (done.code, done.document["pairs_read_back"]) == (0, pairs)


@pytest.mark.parametrize(("ttl", "code"), [(55, 0), (86400, 5), (0, 5)])
def test_only_an_expiring_pair_may_vanish_during_the_verification(tmp_path, monkeypatch, ttl, code):
    changes = RawChange(b"a", b"v"), RawChange(b"b", b"v", ttl), RawChange(b"c", b"v", 86400)
    archive, run = raw_archive(tmp_path, API_V1TTL, *changes), ReadBack.run

    def after_loss(*arguments):
        write(new, API_V1TTL, RawChange(b"b", None))
        return run(*arguments)

    monkeypatch.setattr(ReadBack, "run", after_loss)
    with raw_cluster(tmp_path / "new", API_V1TTL) as new:
        assert restore(archive, new, tmp_path).code == code


@pytest.mark.parametrize(("ttl", "code"), [(3000, 0), (86400, 1), (0, 1)])
def test_pairs_may_expire_during_a_reset_to_the_backup(tmp_path, monkeypatch, ttl, code):
    changes = RawChange(b"a", b"v", 3000), RawChange(b"b", b"v", ttl), RawChange(b"c", b"v")
    archive, compare = raw_archive(tmp_path, API_V1TTL, *changes), _ResetRun._compare_again

    def an_hour_later(*arguments):
        write(new, API_V1TTL, RawChange(b"b", None))
        later = SimpleNamespace(time=lambda: time.time() + 3600, monotonic=time.monotonic)
        monkeypatch.setattr("bkctl.restore.reset.run.time", later)
        return compare(*arguments)

    monkeypatch.setattr(_ResetRun, "_compare_again", an_hour_later)
    with raw_cluster(tmp_path / "new", API_V1TTL) as new:
        write(new, API_V1TTL, RawChange(b"a", b"v"))  # This one outlives the backup's pair.
        done = restore(archive, new, tmp_path, "--as-new")
    assert (done.code, "1 keys still differ" in done.stderr) == (code, bool(code))


def test_delete_records_that_would_hide_api_v2_keys_are_refused(tmp_path):
    key = b"x\0\0\0k"
    with Cluster(tmp_path, stores=1, api_version=API_V2) as cluster:
        cluster.commit(key, cluster.now(), cluster.now(), b"value")
        source = "--db", cluster.store_path(1), "--region-map", "none", "--end-ts", cluster.now()
        kind = "--api-version", "v2", "--no-raw"
        assert bkctl("backup", *source, *kind, "--storage", tmp_path / "repo").code == 0
        with PdClient(cluster.pd_address) as pd:
            Transaction(StoreClient(pd, API_V2), pd.tso(), [(key, None)], 1).run()
        done = restore(Archive(tmp_path / "repo", ({}, {})), cluster, tmp_path)
    assert (done.code, "deleted key" in done.stderr) == (2, True)


@pytest.mark.parametrize(("deleted", "code"), [(b"x\0\0\0k", 5), (b"x\0\0\0other", 0)])
def test_newer_delete_records_that_hide_api_v2_keys_fail_the_restore(tmp_path, deleted, code):
    with Cluster(tmp_path, stores=1, api_version=API_V2) as old:
        old.commit(b"x\0\0\0k", old.now(), old.now(), b"value")
        source = "--db", old.store_path(1), "--region-map", "none", "--end-ts", old.now()
        kind = "--api-version", "v2", "--no-raw"
        assert bkctl("backup", *source, *kind, "--storage", tmp_path / "repo").code == 0
    with Cluster(tmp_path / "new", stores=1, api_version=API_V2) as new:
        with PdClient(new.pd_address) as pd:
            for value in b"newer", None:
                Transaction(StoreClient(pd, API_V2), pd.tso(), [(deleted, value)], 1).run()
        done = restore(Archive(tmp_path / "repo", ({}, {})), new, tmp_path)
        if code:
            again = restore(Archive(tmp_path / "repo", ({}, {})), new, tmp_path, "--resume")
            assert again.code == code, again.stdout + again.stderr
    assert done.code == code, done.stdout + done.stderr


def test_a_healthy_restore_of_other_data_prints_no_warning(chain, tmp_path):
    with Cluster(tmp_path, stores=1) as cluster:
        done = restore(chain, cluster, tmp_path, "--warnings-only")
    assert (done.code, done.stdout, done.stderr) == (0, "", "")
