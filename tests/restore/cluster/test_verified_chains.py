"""`restore --verify` accepts each kind of chain, and exits with 5 if a pair differs."""

from itertools import count

import pytest

from bkctl.codec.encryption.cipher import make_cipher
from bkctl.errors import ClusterError
from bkctl.restore.cluster.checks.table_id_guard import TableIds
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.cluster.verify import ExpectedSource
from examples.tikv_store import TikvStore
from tests.restore.into_cluster import Archive, restore
from tests.support.br.log_writer import LogWriter
from tests.support.commands.damaged_backups import made
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.real_stores import real_backups
from tests.support.restore.bugs import plant
from tests.support.restore.chains import KEYS, NIGHTS, chain, take_nights
from tests.support.take_backup import backup, files_of
from tests.tidb.made import row_v2

__all__ = ["chain", "made"]
pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

KEY = "0123456789abcdef" * 2


@pytest.fixture(params=["correct", "the changes are lost"])
def check(request, tmp_path, monkeypatch):
    """Return a function that restores, possibly only the first backup, and checks the result."""
    is_correct, derived = request.param == "correct", []
    load_all, first = Loader.load_all, []

    def losing(self, files, names):
        first.append(names.partition("/")[0])
        if is_correct or first[-1] == first[0]:
            load_all(self, files, names)

    monkeypatch.setattr(Loader, "load_all", losing)
    plant(monkeypatch, ExpectedSource, "read", lambda read: derived.append(read.is_derived) or read)

    def check(repository, *options, code=0, derives=True, before=None, **settings):
        archive = Archive(repository, ({}, {}))
        with Cluster(tmp_path, stores=1, **settings) as cluster:
            if before:
                before(archive, cluster)
            done = restore(archive, cluster, tmp_path, *options, "--verify", "--json")
        assert done.code == (code if is_correct else 5), done.stderr
        assert bool(done.document["differences"]) != is_correct
        assert any(derived) == derives

    return check


def test_backups_by_br(check, monkeypatch):
    monkeypatch.setattr(TableIds, "_problem", lambda *given: "")  # br saves no meta keys.
    check(real_backups(), "crm-inc")


def test_encrypted_backups(check, tmp_path):
    cipher = make_cipher("aes128-ctr", KEY, None, lambda message: None)
    encrypted = take_nights(tmp_path, NIGHTS, cipher=cipher)
    check(encrypted.repository, "--crypter.method", "aes128-ctr", "--crypter.key", KEY)


def test_rawkv(check, tmp_path):
    with TikvStore(tmp_path / "store") as store:
        store.set_regions([(2, b"", KEYS[200], 1), (3, KEYS[200], b"", 1)], is_raw=True)
        options = "--db", tmp_path / "store", "--region-map", "store", "--raw", "--incremental"
        for name, keys in ("full", KEYS), ("first", KEYS[200::3]):
            for key in keys:
                store.put_raw(key, name.encode())
            store.flush()
            done = bkctl("backup", *options, "--storage", tmp_path / "backups", "--name", name)
            assert done.code == 0, done.stderr
    check(tmp_path / "backups", derives=False, is_raw=True)


@pytest.mark.parametrize("loaded", [0, 1])
def test_a_resumed_restore(check, chain, tmp_path, monkeypatch, loaded):
    def interrupt(archive, cluster):
        load_all, calls = Loader.load_all, count()

        def failing(*given):
            if next(calls) == loaded:
                raise ClusterError("the store is down")
            load_all(*given)

        monkeypatch.setattr(Loader, "load_all", failing)
        assert restore(archive, cluster, tmp_path, "--no-verify").code == 1

    check(chain.repository, "--resume", before=interrupt, derives=not loaded)


def test_a_log(check, made, tmp_path):
    end = files_of(made.repository, "old")[0].end_version
    log = LogWriter(tmp_path / "log", end)
    changed, deleted = made.rows("orders", 3, 6)
    log.put(changed, row_v2({2: b"v3", 3: b"logged"}), end + 1, end + 2)
    log.delete(deleted, end + 1, end + 2)
    options = "--log", log.finish(end + 9), "--at", end + 5, "--allow-gaps"
    check(made.repository, "old", *options, code=8)  # The log lacks the other tables.


def test_key_bounds_between_and_within_files(check, tmp_path):
    small = take_nights(tmp_path, NIGHTS, sst_max_size=4000)
    check(small.repository, "--start-key", KEYS[55].hex(), "--end-key", KEYS[300].hex())


def test_a_filter(check, made, tmp_path):
    old, new = (files_of(made.repository, name)[0].end_version for name in ("old", "new"))
    paths = made.repository.parent / "store", tmp_path / "backups"
    backup(*paths, end_ts=old, name="full")
    backup(*paths, start_ts=old, end_ts=new, name="first")

    def restore_schemas(archive, cluster):
        schemas = "--start-key", "6D", "--end-key", "6E", "--no-verify"
        assert restore(archive, cluster, tmp_path, *schemas).code == 0

    check(paths[1], "--filter", "shop.orders", before=restore_schemas)


def test_a_partial_backup_that_is_filled(check, made, tmp_path):
    name, _, repository = made.partial(tmp_path, made.rows("orders", 3, 6))
    options = "--partial", "--fill-from", made.repository / "old"
    check(repository, name, *options, code=8, derives=False)
