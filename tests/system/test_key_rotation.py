"""Of several keys, the first writes and any reads. A backup needs the key of the newest one."""

from __future__ import annotations

import copy
import errno
import json
import os
import shutil

import pytest

from bkctl.codec.encryption.cipher import Cipher
from bkctl.repository.catalog import cache
from bkctl.storage.base import DeniedError
from bkctl.storage.local import LocalStorage
from tests.support.console import bkctl
from tests.support.system.encrypted_site import KEY, EncryptedSite

pytestmark = pytest.mark.usefixtures("one_process")
KEYS = {"old": KEY[3], "new": "22" * 32, "wrong": "33" * 32}
METHODS = {"old": KEY[1], "new": "aes256-ctr", "wrong": "aes256-ctr"}
PRINTS = {e: Cipher(METHODS[e], bytes.fromhex(key)).check_value for e, key in KEYS.items()}


def keys(site, *names):
    files = (word for e in names for word in ("--crypter.key-file", site.key_folder / f"{e}.key"))
    return "--crypter.method", METHODS[names[0]], *files


@pytest.fixture(scope="module")
def rotated(tmp_path_factory):
    site = EncryptedSite(tmp_path_factory.mktemp("rotated"))
    site.key_folder = tmp_path_factory.mktemp("keys")
    for name, key in KEYS.items():
        (site.key_folder / f"{name}.key").touch(0o600)
        (site.key_folder / f"{name}.key").write_text(key)
    site.earlier_format("early", 9)
    site.backup("mon", 5, *KEY)
    site.backup("tue", 4, "--incremental", *KEY)
    site.backup("wed", 3.5, "--incremental", *KEY)
    done = site.backup("thu", 3, "--incremental", *keys(site, "new", "old"))
    assert (done.stderr, done.document["start_ts"]) == ("", 0)
    return site


@pytest.fixture(params=["small", "cached"])
def site(rotated, tmp_path, request, monkeypatch):
    if request.param == "cached":
        monkeypatch.setattr(cache, "_MIN_METADATA_BYTES", 0)
    own = copy.copy(rotated)
    own.repo = shutil.copytree(rotated.repo, tmp_path / "repo")
    return own


def pairs(site, name, *names):
    done = site.run("scan", name, "--json", "--limit", 0, *keys(site, *names))
    assert done.code == 0, done.stderr
    assert done.document["pairs"]
    return {each["key"]: each["value"] for each in done.document["pairs"]}


@pytest.mark.thorough
def test_any_key_reads(site, tmp_path):
    site.backup("fri", 2, "--incremental", *keys(site, "new"))  # It fills the cache for one key.
    both = keys(site, "new", "wrong", "old")
    for name, own in ("early", "old"), ("wed", "old"), ("fri", "new"):
        assert pairs(site, name, "wrong", "new", "old") == pairs(site, name, own)
        done = site.run("restore", name, "--to", tmp_path / name, *both)
        assert done.code == 0, done.stderr
    done = site.run("verify", "--all", "--level", "deep", *both)
    assert (done.code, "not checked" in done.stdout + done.stderr) == (0, False)
    assert site.run("status", "--warnings-only", *both).stderr == ""


def test_a_corrupt_file_of_an_earlier_key_is_salvaged(site):
    for path in (site.repo / "mon").glob("*.sst"):
        site.alter("mon", path.name, at=9)
    alone, among = (
        site.run("scan", "mon", "--json", "--limit", 0, "--skip-damaged", *keys(site, *names))
        for names in (["old"], ["new", "old"])
    )
    assert (among.code, among.document["pairs"]) == (8, alone.document["pairs"])


@pytest.mark.thorough
def test_a_replaced_key_is_refused_until_it_is_overruled(site):
    site.backup("plain", 2.5, "--crypter.method", "plaintext")
    for more in (), ("--incremental",):
        done = site.run("backup", "--db", site.db, *more, *keys(site, "wrong", "old"))
        assert done.code == 2
        assert f"thu, needs the key with the fingerprint {PRINTS['new']}" in done.stderr
        assert f"{PRINTS['wrong']}, {PRINTS['old']}" in done.stderr
        assert "--overrule lost-key" in done.stderr
    assert len(site.run("list", "--json").document["backups"]) == 6
    site.backup_with_lost_key("lost", 2, *keys(site, "wrong"))
    done = site.backup("next", 1, "--incremental", *keys(site, "wrong"))
    assert (done.stderr, done.document["base"]) == ("", "lost")


def test_a_backup_that_cannot_list_the_repository_says_that_its_key_is_unchecked(site, monkeypatch):
    list_folders = LocalStorage.list_folders

    def without_root(storage, prefix=""):
        if not prefix:
            raise DeniedError("the listing is denied")
        return list_folders(storage, prefix)

    monkeypatch.setattr(LocalStorage, "list_folders", without_root)
    said = site.backup("fri", 2, *keys(site, "wrong")).stderr
    assert "key was not compared with that of the earlier backups" in said
    assert PRINTS["wrong"] in said


@pytest.mark.thorough
@pytest.mark.parametrize("names", [("wrong",), ()])
def test_a_newest_backup_that_names_no_key_still_needs_it(site, names):
    (site.repo / "thu" / "backup.lock").unlink()
    done = site.run("backup", "--db", site.db, *(names and keys(site, *names)))
    assert (done.code, "thu" in done.stderr) == (2, True)
    site.backup("fri", 2, *keys(site, "new"))


def test_an_altered_backup_of_an_earlier_key_is_corrupt(site):
    site.alter("mon", at=10)
    assert site.run("verify", "mon", *keys(site, "new", "old")).code == 5


def test_the_needed_key_is_shown_without_any_key(site):
    listed = site.run("list", "--json").document["backups"]
    wanted = dict.fromkeys(["early", "mon", "tue", "wed"], PRINTS["old"]) | {"thu": PRINTS["new"]}
    assert {each["name"]: each["key_fingerprint"] for each in listed} == wanted
    assert site.run("show", "mon", "--json").document["key_fingerprint"] == PRINTS["old"]
    assert site.run("status", "--json").document["chains"][0]["key_fingerprint"] == PRINTS["new"]
    for command in ["list"], ["status"], ["show", "mon"]:
        assert PRINTS["old"] in site.run(*command).stdout
    for name in "early", "mon":
        refusal = site.run("scan", name, *keys(site, "wrong"))
        assert (refusal.code, PRINTS["wrong"] in refusal.stderr) == (2, True)


@pytest.mark.thorough
def test_a_merge_writes_with_the_first_key_and_replaces_no_base_of_another(site):
    expected = {name: pairs(site, name, "old") for name in ("tue", "wed")}
    done = site.run("merge", "tue", "--name", "merged", *keys(site, "new", "old"))
    assert done.code == 0, done.stderr
    assert pairs(site, "merged", "new") == expected["tue"]
    assert site.run("prune", "--keep-last", 2).code == 0
    assert pairs(site, "wed", "old") == expected["wed"]


def test_a_copy_renews_the_public_files_with_the_key_of_the_backup(site, tmp_path):
    (site.repo / "mon" / "report.json").unlink()
    target = copy.copy(site)
    target.repo = tmp_path / "target"
    bkctl("copy", site.repo, target.repo, "mon", *keys(site, "new", "old"))
    assert target.run("verify", "mon", *keys(site, "old")).code == 0


def test_keys_are_a_list_in_the_configuration(site, tmp_path, monkeypatch):
    monkeypatch.setenv("KEYS", str(site.key_folder))
    files = json.dumps(["$KEYS/new.key", "$KEYS/old.key"])
    config = tmp_path / "bkctl.toml"
    config.write_text(f'crypter.method = "aes256-ctr"\ncrypter.key-file = {files}\n')
    assert [site.run("scan", e, "--config", config).code for e in ("mon", "thu")] == [0, 0]


@pytest.mark.parametrize(("method", "digits"), [("aes128-ctr", 32), ("aes256-ctr", 64)])
def test_two_keys_in_one_file_are_explained(site, tmp_path, method, digits):
    (file := tmp_path / "both.key").write_text(f"{'1' * digits}\n{'2' * digits}\n")
    done = site.run("scan", "mon", "--crypter.method", method, "--crypter.key-file", file)
    assert (done.code, "2 encryption keys; put each into its own file" in done.stderr) == (2, True)
    assert "1" * digits not in done.stderr


def test_status_fails_if_the_key_file_is_missing(site, tmp_path):
    missing = "--crypter.method", "aes256-ctr", "--crypter.key-file", tmp_path / "lost.key"
    done = site.run("status", "--json", *missing)
    assert (done.code, done.document["status"]) == (5, "wrong_key")
    assert "docs/security.md#a-lost-key" in done.stderr
    assert site.run("status").code == 0


def test_status_accepts_a_key_file_that_this_user_may_not_read(site, monkeypatch):
    closed, stat = site.key_folder / "closed" / "new.key", os.stat

    def denied(path, **options):
        if path == closed:
            raise PermissionError(errno.EACCES, "Permission denied")
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", denied)
    done = site.run("status", "--crypter.method", "aes256-ctr", "--crypter.key-file", closed)
    assert (done.code, "continuing without an encryption key" in done.stderr) == (0, True)
