"""Directories that br wrote: with other files in them, encrypted, or with a log backup."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.br.table_backups import br_backup, copy_real
from tests.support.console import bkctl
from tests.support.real_stores import require_real

SHOP = {"shop.orders": 10}
OF_BR = (
    "checkpoint.meta",
    "checkpoints/data/1.cpt",
    "checkpoints/backup/checkpoint.lock",
    "jsons/backupmeta.schema.000000002.json",
    f"1/9_9_{'0' * 64}_1_write.sst",
)
OF_USER = ("notes.txt", "papers/plan.odt", "1/mine.sst", "jsons/mine.json", "backupmeta.bak")


def add(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(b"x" * 5000)


def contents(folder: Path) -> dict[str, bytes]:
    files = (path for path in folder.rglob("*") if path.is_file())
    return {str(path.relative_to(folder)): path.read_bytes() for path in files}


def test_extra_files_are_a_notice(tmp_path):
    add(br_backup(tmp_path / "b", SHOP, 100), *OF_BR, *OF_USER)
    verified = bkctl("verify", "--storage", tmp_path, "--json")
    assert (verified.code, verified.document["damages"]) == (0, [])
    assert "and 5 more" in verified.document["notices"][0]


@pytest.mark.parametrize("command", [("delete", "old"), ("prune", "--keep-last", 1)])
def test_removal_leaves_the_files_of_the_user(tmp_path, command):
    add(br_backup(tmp_path / "old", SHOP, 100), *OF_BR, *OF_USER, "report.json")
    br_backup(tmp_path / "new", SHOP, 200)
    removed = bkctl(*command, "--storage", tmp_path, "--json")
    assert removed.document["backups"][0]["other_files"] == len(OF_USER) + 1
    assert contents(tmp_path / "old").keys() == {*OF_USER, "report.json"}


def test_an_interrupted_run_of_br_is_removed_without_the_files_of_the_user(tmp_path):
    add(tmp_path / "old", "backup.lock", *OF_BR, *OF_USER)
    assert bkctl("delete", "old", "--storage", tmp_path).code == 0
    assert contents(tmp_path / "old").keys() == set(OF_USER)


def test_a_stray_sst_file_does_not_hide_a_missing_one(tmp_path):
    br_backup(tmp_path / "old", SHOP, 100)
    next(br_backup(tmp_path / "new", SHOP, 200).rglob("*.sst")).unlink()
    add(tmp_path / "new", OF_BR[-1])
    bkctl("prune", "--storage", tmp_path, "--keep-last", 1)
    assert (tmp_path / "old" / "backupmeta").exists()


@pytest.fixture
def key() -> tuple[object, ...]:
    return (
        "--crypter.method",
        "aes256-ctr",
        "--crypter.key-file",
        require_real("shop") / "backup.key",
    )


@pytest.mark.thorough
def test_an_encrypted_backup_is_read_as_br_wrote_it(tmp_path, key):
    repository = copy_real(tmp_path / "r", "encrypted", "later")
    assert bkctl("verify", "--all", "--level", "deep", "--storage", repository, *key).code == 0
    rows = [
        bkctl("scan", name, "--storage", repository, "--start-key", "crm.contacts_r", *key).stdout
        for name in ("encrypted", "later")
    ]
    assert rows[0] == rows[1] != ""
    assert bkctl("copy", repository, tmp_path / "copy", "encrypted", *key).code == 0
    assert (
        contents(tmp_path / "copy/encrypted").items()
        - {("backup.lock", (tmp_path / "copy/encrypted/backup.lock").read_bytes())}
        <= contents(repository / "encrypted").items()
    )
    assert bkctl("verify", "--storage", tmp_path / "copy", *key).code == 0
    assert bkctl("prune", "--storage", repository, "--keep-last", 1, *key).code == 0
    assert [path.name for path in repository.glob("[!.]*")] == ["encrypted"]


def test_the_key_of_an_encrypted_backup_need_not_be_the_first(tmp_path, key):
    repository = copy_real(tmp_path / "r", "encrypted")
    (tmp_path / "new.key").write_text("ab" * 32)
    both = "--crypter.key-file", tmp_path / "new.key", *key
    assert bkctl("verify", "--level", "deep", "--storage", repository, *both).code == 0
    scan = "scan", "encrypted", "--storage", repository, "--start-key", "crm.contacts_r"
    assert bkctl(*scan, *both).stdout == bkctl(*scan, *key).stdout != ""


@pytest.mark.parametrize("has_key", [False, True])
def test_a_missing_or_wrong_key_is_named(tmp_path, has_key):
    copy_real(tmp_path, "encrypted")
    key = ("--crypter.method", "aes256-ctr", "--crypter.key", "ab" * 32) if has_key else ()
    expected = "with a different key" if has_key else "specify --crypter.method"
    for command in (
        ["verify"],
        ["scan"],
        ["scan", "encrypted"],
        ["restore", "--to", tmp_path.parent / "x"],
    ):
        refused = bkctl(*command, "--storage", tmp_path, *key)
        assert (refused.code, expected in refused.stderr) == (2, True), refused.stderr
    pruned = bkctl("prune", "--storage", tmp_path, "--keep-last", 1, *key)
    assert "cannot be pruned" in pruned.stderr
    assert (tmp_path / "encrypted/backupmeta").exists()


@pytest.mark.parametrize("name", ["datafile.000000001", "schema.000000002"])
def test_corrupt_encrypted_metadata_is_detected(tmp_path, key, flip_bytes, name):
    flip_bytes(copy_real(tmp_path, "encrypted") / f"encrypted/backupmeta.{name}", 900, 1)
    assert bkctl("verify", "--level", "size", "--storage", tmp_path, *key).code == 5


def test_a_log_backup_is_listed_with_its_range_and_never_chosen(tmp_path):
    copy_real(tmp_path, "full", "log")
    _, log = bkctl("list", "--storage", tmp_path, "--json").document["backups"]
    assert (log["state"], log["kind"], log["orphan"]) == ("log", "log", False)
    checkpoint = (tmp_path / "log/v1/global_checkpoint/1.ts").read_bytes()
    assert 0 < log["start_ts"] < log["end_ts"] == int.from_bytes(checkpoint, "little")
    assert bkctl("show", "--storage", tmp_path, "--json").document["name"] == "full"
    assert "br log backup" in bkctl("show", "log", "--storage", tmp_path).stdout
    refused = bkctl("scan", "log", "--storage", tmp_path)
    assert (refused.code, "br restore point" in refused.stderr) == (2, True)
    before = contents(tmp_path / "log")
    assert (
        bkctl("prune", "--storage", tmp_path, "--keep-last", 1, "--leftovers-after", "1s").code == 0
    )
    assert contents(tmp_path / "log") == before
    (tmp_path / "log/v1_stream_trancate_safepoint.txt").write_text(str(log["start_ts"] + 5))
    _, truncated = bkctl("list", "--storage", tmp_path, "--json").document["backups"]
    assert truncated["start_ts"] == log["start_ts"] + 5


def test_verify_finds_a_missing_data_file_of_a_log_backup(tmp_path):
    copy_real(tmp_path, "log")
    verified = bkctl("verify", "--storage", tmp_path / "log", "--json")
    assert (verified.code, verified.document["files"]) == (0, len(list(tmp_path.rglob("*.log"))))
    min(tmp_path.rglob("*.log")).unlink()
    assert bkctl("verify", "--all", "--storage", tmp_path).code == 5


def test_the_copy_of_a_log_backup_is_brought_up_to_date(tmp_path):
    source, target = copy_real(tmp_path / "source", "log"), tmp_path / "target"
    later = max((source / "log/v1/backupmeta").iterdir())
    shutil.move(later, tmp_path / "later")
    assert bkctl("copy", source, target).code == 0
    shutil.move(tmp_path / "later", later)
    (source / "log/v1/global_checkpoint/1.ts").write_bytes((1 << 59).to_bytes(8, "little"))
    [copied] = bkctl("copy", source, target, "log", "--json").document["backups"]
    assert copied["files"] - copied["kept_files"] == 1
    assert contents(target / "log") == contents(source / "log")
