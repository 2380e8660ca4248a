"""A backup of a later br or bkctl is unreadable. No command treats it as corrupt."""

from __future__ import annotations

import re
import shlex
import shutil
from pathlib import Path

import pytest

from bkctl.repository.backup_dir import report_file
from tests.support.br.layouts import set_schema_version
from tests.support.console import bkctl
from tests.support.real_stores import real_backups, truth
from tests.system.compatibility.stored import RELEASES, Stored

BLAME = re.compile(r"(?i)corrupt|damaged|check the storage|bkctl delete")


def copy_of(name: str, target: Path, version: int) -> Path:
    return set_schema_version(shutil.copytree(real_backups() / name, target), version)


@pytest.fixture
def repo(tmp_path: Path) -> Path:
    copy_of("crm", tmp_path / "repo/old", 2)
    copy_of("crm-inc", tmp_path / "repo/new", 3)
    return tmp_path / "repo"


def test_schema_version_2_is_read_in_backups_and_logs(repo: Path, tmp_path: Path):
    log, at = copy_of("log", tmp_path / "log", 2), truth("shop")["moments"]["after_rename"]
    with (repo / "old/backupmeta").open("ab") as file:
        file.write(b"\xda\x01\x01a")  # pitr_id_map_route_fingerprint
    flat = real_backups()
    expected = bkctl("scan", "crm", "--storage", flat, "--log", flat / "log", "--at", at)
    found = bkctl("scan", "old", "--storage", repo, "--log", log, "--at", at)
    assert expected.stdout
    assert (found.code, found.stdout) == (expected.code, expected.stdout)


def test_no_command_blames_or_removes_a_later_version(repo: Path, tmp_path: Path):
    log, storage = copy_of("log", repo / "log", 3), ("--storage", repo)
    for code, *words in (
        (0, "list", *storage),
        (0, "list", "--storage", repo / "new"),
        (0, "prune", "--keep-last", 1, *storage),
        (2, "show", "new", *storage),
        (2, "status", *storage),
        (2, "verify", *storage),
        (2, "verify", "new", *storage),
        (2, "verify", "--all", "--jobs", 1, *storage),
        (2, "verify", "--log", log),
        (2, "copy", repo, tmp_path / "copies"),
        (2, "merge", *storage),
        (2, "delete", "new", *storage),
        (2, "scan", "new", "--skip-damaged", *storage),
        (2, "scan", "old", "--log", log, *storage),
        (2, "export", "--to", tmp_path / "out", *storage),
    ):
        done = bkctl(*words)
        said = done.stdout + done.stderr
        assert (done.code, "use a newer bkctl" in said) == (code, True), said
        assert not BLAME.search(said), said
    assert {each.parent.name for each in repo.glob("*/backupmeta")} == {"old", "new", "log"}
    assert (tmp_path / "copies/old/backupmeta").exists()
    (repo / "new").rename(tmp_path / "new")
    (chain,) = bkctl("status", *storage, "--json").document["chains"]
    assert (chain["status"], chain["verified"]["name"], chain["findings"]) == ("ok", "old", [])


@pytest.mark.thorough
@pytest.mark.parametrize("has_at", [False, True])
@pytest.mark.parametrize("has_log", [False, True])
def test_latest_names_the_command_for_the_earlier_backup(repo: Path, has_at: bool, has_log: bool):
    at = ("--at", truth("shop")["moments"]["before_accident"]) if has_at else ()
    log = ("--log", real_backups() / "log") if has_log else ()
    words = "scan", "--storage", repo, "--limit", 700
    refused = bkctl(*words, *at, *log)
    assert (refused.code, refused.stdout) == (2, "")
    done = bkctl(*shlex.split(refused.stderr.partition("run: bkctl ")[2]))
    expected = bkctl(*words, "old", *(at if log else ()), *log)
    assert expected.stdout
    assert (done.code, done.stdout) == (expected.code, expected.stdout)


def test_merge_is_advised_to_read_the_earlier_backup_and_not_to_take_its_name(repo: Path):
    assert "run: bkctl merge old --storage" in bkctl("merge", "--storage", repo).stderr


def test_an_earlier_backup_of_a_later_version_does_not_stop_latest(tmp_path: Path):
    copy_of("crm", tmp_path / "old", 3)
    copy_of("later", tmp_path / "new", 2)
    assert bkctl("scan", "--limit", 1, "--storage", tmp_path).code == 0


def test_a_backup_whose_base_has_a_later_version_is_not_corrupt(tmp_path: Path):
    copy_of("full", (repo := tmp_path / "repo") / "base", 3)
    copy_of("crm-inc", repo / "next", 2)
    for words in ("verify", "next"), ("verify", "--all"), ("scan",), ("status",):
        done = bkctl(*words, "--storage", repo)
        assert (done.code, BLAME.findall(done.stdout + done.stderr)) == (2, []), words
    assert bkctl("copy", repo, tmp_path / "copies").code == 2
    assert not (repo / ".bkctl-checks").exists()


def test_a_missing_key_of_br_is_no_corruption(tmp_path: Path):
    for name in "crm", "encrypted":
        shutil.copytree(real_backups() / name, tmp_path / "repo" / name)
    assert bkctl("copy", tmp_path / "repo", tmp_path / "copies").code == 2
    assert (tmp_path / "copies/crm/backupmeta").exists()
    assert bkctl("verify", "--all", "--level", "size", "--storage", tmp_path / "repo").code == 2


def test_the_version_counts_even_if_an_entry_seems_invalid(tmp_path: Path):
    folder = copy_of("crm", tmp_path / "b", 2)
    meta = folder / "backupmeta"
    meta.write_bytes(b"\x22\x04\x0a\x02.." + meta.read_bytes())  # a file with an invalid name
    assert bkctl("verify", "--storage", folder).code == 5
    assert bkctl("verify", "--storage", set_schema_version(folder, 3)).code == 2


def test_the_report_tells_a_later_bkctl_from_corruption(tmp_path, monkeypatch):
    stored, repo = Stored(RELEASES[0], tmp_path), tmp_path / "repo"
    assert stored.backup(repo, "changed", "first").code == 0
    set_schema_version(repo / "changed", 3)
    with monkeypatch.context() as later:
        later.setattr(report_file, "FORMAT", 12)
        later.setattr(report_file, "_MIN_FORMAT", 12)
        assert stored.backup(repo, "later", "second").code == 0
    (repo / "later/backupmeta").write_bytes(b"another encoding")
    for name, code in ("changed", 5), ("later", 2):
        codes = [bkctl(each, name, "--storage", repo).code for each in ("scan", "verify")]
        assert codes == [code, code]
