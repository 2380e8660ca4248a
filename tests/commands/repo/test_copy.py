"""Test `bkctl copy` between storage types, including encrypted backups without their key."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

from bkctl.codec.encryption.cipher import Cipher
from bkctl.repository.backupmeta.names import REPOSITORY_LOCK_NAME
from bkctl.storage.local import LocalStorage
from tests.conftest import SampleStore
from tests.storage.clouds import CLOUDS, Endpoints, url_of
from tests.support.console import bkctl
from tests.support.repository.lock_holders import elsewhere
from tests.support.take_backup import backup

pytestmark = [pytest.mark.thorough, pytest.mark.xdist_group("object-stores")]

KEY = bytes(range(32))


def test_an_encrypted_backup_is_unchanged_after_a_round_trip(
    sample_store: SampleStore, endpoints: Endpoints, tmp_path: Path
) -> None:
    source, back = tmp_path / "source", tmp_path / "back"
    cipher = Cipher("aes256-ctr", KEY)
    backup(sample_store.path, source, end_ts=1 << 60, name="b", cipher=cipher)
    clouds = [url_of(kind, endpoints[kind], tmp_path.name) for kind in CLOUDS[:2]]
    places = [str(source), *clouds, str(back)]
    for here, there in itertools.pairwise(places):
        run = bkctl("copy", here, there, "--json", "--progress", "none")
        assert run.code == 0, run.stderr
        (copied,) = run.document["backups"]
        assert (copied["name"], copied["state"], copied["why"]) == ("b", "copied", None)
    again = bkctl("copy", *places[:2])
    assert "0 backups copied" in again.stdout
    assert "secret" not in again.stdout
    files = {path.name: path.read_bytes() for path in (source / "b").iterdir()}
    assert {path.name: path.read_bytes() for path in (back / "b").iterdir()} == files
    options = ("--crypter.method", "aes256-ctr", "--crypter.key", KEY.hex())
    assert bkctl("verify", "--storage", back, "--level", "deep", *options).code == 0


def test_each_copy_failure_has_its_exit_code(sample_store: SampleStore, tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    backup(sample_store.path, source, end_ts=1 << 60, name="b")
    assert "1 backup would be copied" in bkctl("copy", source, target, "--dry-run").stdout
    assert bkctl("copy", source, target, "c").code == 2
    assert not target.exists()
    LocalStorage(target).create(REPOSITORY_LOCK_NAME, elsewhere().encode())
    run = bkctl("copy", source, target)
    assert (run.code, "in use by bkctl backup on host other" in run.stderr) == (6, True)
    (target / REPOSITORY_LOCK_NAME).unlink()
    next((source / "b").glob("*.sst")).write_bytes(b"")
    run = bkctl("copy", source, target)
    assert (run.code, "b: damaged\n" in run.stdout) == (5, True)
    assert "backupmeta says" in run.stdout
