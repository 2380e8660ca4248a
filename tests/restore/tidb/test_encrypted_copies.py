"""`restore --tidb` encrypts a log's copies with the key of every possible base, or makes none."""

import shutil

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher as BlockCipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR

from bkctl.codec.encryption.cipher import Cipher
from bkctl.errors import ClusterError
from bkctl.keys import ALL_KEYS
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.backup import open_log
from bkctl.repository.read.chain_reader import open_chain
from bkctl.restore.into_log import migrations
from bkctl.restore.into_log.base_keys import key_obstacle
from bkctl.restore.into_log.record import LogRecord
from bkctl.sst.format.footer import is_magic
from bkctl.storage.local import LocalStorage
from tests.support.br.archives import BrArchive
from tests.support.console import bkctl
from tests.support.restore.site import site
from tests.support.restore.tables import expected_orders, made
from tests.support.restore.task_log import LABEL, Log

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]
__all__ = ["made", "site"]

KEYS = {"old": Cipher("aes256-ctr", b"o" * 32), "new": Cipher("aes128-ctr", b"n" * 16)}


@pytest.fixture
def log(site, tmp_path, monkeypatch):
    monkeypatch.setattr(migrations, "call_detached", lambda _, function: function())
    site.cluster.state.version = "8.5.8"
    return Log(site, tmp_path / "log")


class Backups:
    """A repository with the backup `old`, which has the key of that name and ends at `end_ts`."""

    def __init__(self, made, folder):
        self.folder, self.store = folder, made.repository.parent / "store"
        self.end_ts = open_chain(LocalStorage(made.repository)).end_ts
        for name, cipher in KEYS.items():
            (folder / f"{name}.key").write_text(cipher.key.hex())
            (folder / f"{name}.key").chmod(0o600)
        self.add("old", 0)

    def keys(self, *names):
        files = (e for name in names for e in ("--crypter.key-file", self.folder / f"{name}.key"))
        return ("--crypter.method", KEYS[names[0]].method, *files) if names else ()

    def add(self, key, later):
        places = "--db", self.store, "--storage", self.folder / "backups", "--name", key
        times = "--end-ts", self.end_ts + later, "--gc-safe-point", 1, "--priority", "normal"
        done = bkctl("backup", *places, *times, "--jobs", 1, *self.keys(key, "old"))
        assert done.code == 0, done.stderr


@pytest.fixture
def backups(site, made, tmp_path):
    site.made = made._replace(repository=tmp_path / "backups")
    return Backups(made, tmp_path)


def assert_encrypted(log, done, key):
    log.assert_has_orders(done)
    for file in log.records()[-1].files:
        stored = (log.folder / file.name).read_bytes()
        plain = BlockCipher(AES(KEYS[key].key), CTR(file.cipher_iv)).decryptor().update(stored)
        assert (is_magic(stored[-8:]), is_magic(plain[-8:])) == (False, True)
    with LocalStorage(log.folder) as storage:
        storage.meta_cipher = Cipher("aes256-ctr", bytes(32), tuple(KEYS.values()))
        opened = open_log(storage)
        batches = opened.ingested_batches(opened.ingested(0, MAX_TS), ALL_KEYS.span)
        found = {e.key: e.value for batch in batches for e in batch.versions()}
    assert found == expected_orders(log.site.tidb.tables["shop", "orders"]["id"])


def assert_in_transactions(log, reason, *options):
    before = log.files()
    log.site.assert_exact(done := log.site.restore(*options))
    assert (log.site.ingested, log.files()) == ([], before)
    assert done.document["tables"][0]["written_for"] == [LABEL]
    assert reason in done.stderr


@pytest.mark.parametrize("task", [{}, {"security_config": {"master_key_config": {}}}])
def test_the_copies_have_the_key_of_the_backups(site, log, backups, task):
    log.start(**task)
    (log.folder / "v1/bkctl-probe-of-a-killed-run").touch()
    assert_encrypted(log, done := site.restore(*backups.keys("old")), "old")
    assert "warning" not in done.stderr


@pytest.mark.parametrize(("keys", "other"), [(("old",), "new"), (("new", "old"), "old")])
def test_bases_with_two_keys_get_transactions(log, backups, keys, other):
    backups.add("new", 10)
    reason = f"after backup {other}, which has another key"
    assert_in_transactions(log, reason, "old", *backups.keys(*keys))


@pytest.mark.parametrize("later", [5, 20], ids=["a base", "no base yet"])
def test_an_old_backup_is_copied_with_the_key_of_the_remaining_bases(site, log, backups, later):
    backups.add("new", 10)
    log.start(start_ts=backups.end_ts + later)
    assert_encrypted(log, site.restore("old", *backups.keys("new", "old")), "new")


def test_a_plaintext_backup_gets_transactions_beside_an_encrypted_base(made, log, backups):
    shutil.copytree(made.repository / "all", backups.folder / "backups/all")
    assert_in_transactions(log, "after backup old, which is encrypted", "all")


def test_one_backup_says_nothing_about_the_others(site, log, backups):
    site.made = site.made._replace(repository=backups.folder / "backups/old")
    assert_in_transactions(log, "the key of the others is unknown", *backups.keys("old"))


def test_the_backups_of_another_cluster_say_nothing(backups):
    with LocalStorage(backups.folder / "backups") as storage:
        storage.meta_cipher = KEYS["old"]
        assert "no backup of this cluster" in key_obstacle(storage, 7, 5)


def test_a_plaintext_base_of_br_does_not_have_the_key(tmp_path):
    BrArchive(tmp_path / "br", end_version=10).publish()
    with LocalStorage(tmp_path) as storage:
        cluster_id = open_chain(storage).newest[1].cluster_id
        assert key_obstacle(storage, cluster_id, 5) == ""
        storage.meta_cipher = KEYS["old"]
        assert "is not encrypted" in key_obstacle(storage, cluster_id, 5)


def test_a_resumed_restore_keeps_its_key(site, log, backups, monkeypatch):
    def fail(*given):
        raise ClusterError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(LogRecord, "finish", fail)
        assert site.restore(*backups.keys("old")).code == 1
    other = site.restore("--resume", *backups.keys("new", "old"))
    assert (other.code, KEYS["old"].check_value in other.stderr) == (1, True), other.stderr
    assert_encrypted(log, site.restore("--resume", *backups.keys("old")), "old")
