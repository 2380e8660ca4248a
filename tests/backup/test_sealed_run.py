"""The lock, the checkpoints and the `--part` files of an encrypted backup belong to its run."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from bkctl.codec.encryption.cipher import Cipher
from bkctl.repository.backup_dir.checkpoint import (
    FinishedRange,
    read_checkpoints,
    write_checkpoints,
)
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.sealed_claim import open_claim, run_id_in, seal_claim
from bkctl.storage.url import open_storage, parse_storage
from tests.support.console import bkctl
from tests.support.system.raft_logs import with_raft_log
from tests.tidb.stores import opened

CIPHER, OTHER = Cipher("aes256-ctr", b"1" * 32), Cipher("aes256-ctr", b"2" * 32)
KEY, OTHER_KEY = (
    ("--crypter.method", each.method, "--crypter.key", each.key.hex()) for each in (CIPHER, OTHER)
)
SETTINGS = {"end_ts": 7, "start_key": "", "end_key": "", "filter": ["shop.orders"]}
CLAIM = json.dumps({"host": "h", "settings": SETTINGS}).encode()
RANGE = FinishedRange(2, 1, b"a", b"b", (), ())


def changed(stored: bytes, **fields: object) -> bytes:
    return json.dumps(json.loads(stored) | fields).encode()


def test_only_the_key_shows_a_limited_scope():
    stored = seal_claim(CLAIM, "b", CIPHER)
    assert json.loads(stored)["settings"] == {"end_ts": 7}
    assert open_claim(stored, "b", None) == open_claim(stored, "b", OTHER) == stored
    assert json.loads(open_claim(stored, "b", CIPHER))["settings"] == SETTINGS


def test_the_key_takes_only_the_mark_of_a_deletion_from_the_public_part():
    stored = changed(seal_claim(CLAIM, "b", CIPHER), settings={"end_ts": 8}, deleted=True)
    found = json.loads(open_claim(stored, "b", CIPHER))
    assert (found["settings"], found["deleted"]) == (SETTINGS, True)


def test_a_claim_has_a_run_id_only_if_it_was_sealed_for_this_backup():
    stored = seal_claim(CLAIM, "b", CIPHER)
    assert (run_id := run_id_in(open_claim(stored, "b", CIPHER)))
    assert not run_id_in(open_claim(stored, "c", CIPHER))
    for sealed in (None, "", "?", "é", "AAAA" * 20):
        assert not run_id_in(open_claim(changed(stored, sealed=sealed, run_id=run_id), "b", CIPHER))


def test_checkpoints_without_a_seal_or_of_another_run_are_ignored(tmp_path):
    with open_storage(parse_storage(str(tmp_path))) as storage:
        BackupDir(storage, "b").claim(seal_claim(CLAIM, "b", CIPHER))
        write_checkpoints(storage, "b", [RANGE])
        storage.meta_cipher = CIPHER
        assert read_checkpoints(storage, "b") == []
        write_checkpoints(storage, "b", [RANGE])
        assert [each.end_key for each in read_checkpoints(storage, "b")] == [b"b"]
        storage.write("b/backup.lock", seal_claim(CLAIM, "b", CIPHER))
        assert read_checkpoints(storage, "b") == []


@pytest.fixture(scope="module")
def source(tmp_path_factory) -> tuple[object, ...]:
    store, tidb = opened(made := tmp_path_factory.mktemp("sealed") / "made")
    with store:
        tidb.create_database("shop")
        tidb.insert(tidb.create_table("shop", "orders")["id"], 1, b"paid")
        end_ts = tidb.mark()
    return "--db", with_raft_log(made), "--end-ts", end_ts, "--filter", "shop.orders", "--jobs", 1


def back_up(source: tuple[object, ...], repository: Path, *more: object) -> None:
    done = bkctl("backup", *source, "--storage", repository, "--name", "b", *KEY, *more)
    assert done.code == 0, done.stderr


def remove_seal(lock: Path) -> None:
    """Give `lock` the form of an earlier release."""
    fields = json.loads(open_claim(lock.read_bytes(), "b", CIPHER))
    del fields["run_id"], fields["name"]
    lock.write_text(json.dumps(fields))


def test_seal_needs_the_key(source, tmp_path):
    back_up(source, tmp_path, "--part")
    for key in ((), OTHER_KEY):
        done = bkctl("seal", "b", "--storage", tmp_path, *key)
        assert (done.code, "--crypter.key-file" in done.stderr) == (2, True), done.stderr
    assert bkctl("seal", "b", "--storage", tmp_path, *KEY).code == 0
    assert "paid" in bkctl("get", "shop.orders_r1", "--storage", tmp_path, *KEY).stdout


def test_seal_refuses_settings_without_a_seal(source, tmp_path):
    back_up(source, tmp_path, "--part")
    remove_seal(tmp_path / "b/backup.lock")
    done = bkctl("seal", "b", "--storage", tmp_path, *KEY)
    assert (done.code, "were altered" in done.stderr) == (2, True), done.stderr


def test_seal_refuses_the_state_of_another_run(source, tmp_path):
    for each in ("one", "two"):
        back_up(source, tmp_path / each, "--part")
    shutil.copy(tmp_path / "one/b/parts/store-1.state", tmp_path / "two/b/parts")
    done = bkctl("seal", "b", "--storage", tmp_path / "two", *KEY)
    assert (done.code, "belongs to another backup" in done.stderr) == (3, True), done.stderr


def test_an_unfinished_backup_is_listed_and_pruned_without_the_key(source, tmp_path):
    back_up(source, tmp_path, "--part")
    assert "not sealed yet" in bkctl("list", "--storage", tmp_path).stdout
    statuses = [bkctl("status", "--storage", tmp_path, *key).code for key in ((), KEY)]
    assert statuses[0] == statuses[1]
    done = bkctl("prune", "--storage", tmp_path, "--keep-last", 1, "--leftovers-after", "0s")
    assert (done.code, (tmp_path / "b").exists()) == (0, False), done.stderr


def test_resuming_seals_the_lock_of_an_earlier_release(source, tmp_path):
    back_up(source, tmp_path)
    for path in (*tmp_path.glob("b/backupmeta*"), tmp_path / "b/report.json"):
        path.unlink()
    remove_seal(lock := tmp_path / "b/backup.lock")
    back_up(source, tmp_path, "--resume")
    assert b"orders" not in lock.read_bytes()
    assert "paid" in bkctl("get", "shop.orders_r1", "--storage", tmp_path, *KEY).stdout


@pytest.mark.thorough
@pytest.mark.parametrize("is_sealed", [True, False])
def test_a_run_without_a_name_resumes_only_a_sealed_backup(source, tmp_path, is_sealed):
    back_up(source, tmp_path)
    for path in (*tmp_path.glob("b/backupmeta*"), tmp_path / "b/report.json"):
        path.unlink()
    if not is_sealed:
        remove_seal(tmp_path / "b/backup.lock")
    without_end = *source[:2], *source[4:]
    done = bkctl("backup", *without_end, "--storage", tmp_path, "--resume", "--json", *KEY)
    assert (done.code, done.document["name"] == "b") == (0, is_sealed), done.stderr
