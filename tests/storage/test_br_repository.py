"""The backups of `br backup --storage-layout repo` are read like br's others, and never changed."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from uuid import uuid4

import pytest

from bkctl.storage.url import open_storage, parse_storage, split_url
from tests.storage.clouds import Endpoints, url_of
from tests.support.br.layouts import add_snapshot, snapshot_folder
from tests.support.console import bkctl
from tests.support.real_stores import real_backups, truth


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return tmp_path / "backups/br"


@pytest.fixture
def crm(root: Path) -> str:
    return add_snapshot(real_backups() / "crm", root)


def files_of(root: Path) -> dict[Path, bytes]:
    """Return the files that br has written, without bkctl's records."""
    paths = (each for each in root.rglob("*") if ".bkctl-checks" not in each.parts)
    return {each: each.read_bytes() for each in paths if each.is_file()}


def scanned(*words: object) -> tuple[int, str]:
    done = bkctl("scan", "--limit", 300, *words)
    return done.code, done.stdout


def test_a_snapshot_is_read_by_its_id_and_by_its_directory(root: Path, crm: str, tmp_path: Path):
    before, expected = files_of(root), scanned("--storage", real_backups() / "crm")
    assert expected[0] == 0
    (listed,) = bkctl("list", "--storage", root, "--json").document["backups"]
    assert (listed["name"], listed["state"], listed["files"]) == (crm, "complete", 13)
    copies = tmp_path / "copies"
    assert bkctl("copy", root, copies).code == 0
    for source in (crm, root), ("latest", snapshot_folder(root, crm)), (crm, copies):
        words = source[0], "--storage", source[1]
        assert scanned(*words) == expected
        for command in ("show",), ("verify", "--level", "deep", "--jobs", 1):
            done = bkctl(*command, *words)
            assert (done.code, "warning" in done.stderr) == (0, False), done.stderr
    (chain,) = bkctl("status", "--storage", root, "--json").document["chains"]
    assert (chain["status"], chain["verified"]["level"]) == ("ok", "deep")
    assert bkctl("restore", "--storage", root, "--to", tmp_path / "db", "--jobs", 1).code == 0
    assert files_of(root) == before
    assert bkctl("delete", crm, "--storage", copies).code == 0
    assert not (copies / crm).exists()


@pytest.mark.thorough
def test_a_snapshot_is_read_from_a_bucket(root: Path, crm: str, endpoints: Endpoints):
    prefix, own = uuid4().hex, snapshot_folder(root, crm).relative_to(root)
    with open_storage(parse_storage(url := url_of("s3", endpoints["s3"], prefix))) as storage:
        for path, data in files_of(root).items():
            storage.write(str(path.relative_to(root)), data)
    for each in url, url_of("s3", endpoints["s3"], f"{prefix}/{own}"):
        assert scanned("--storage", each) == scanned("--storage", real_backups() / "crm")
        assert bkctl("verify", "--storage", each, "--jobs", 1).code == 0


@pytest.mark.thorough
def test_chains_and_logs_continue_a_snapshot(root: Path):
    flat = real_backups()
    full, newer = (add_snapshot(flat / name, root) for name in ("full", "crm-inc"))
    log = "--log", flat / "log", "--at", truth("shop")["moments"]["after_rename"]
    for own, usual, options in (newer, "crm-inc", ()), (full, "full", log):
        expected = scanned(usual, "--storage", flat, *options)
        assert expected[1]
        assert scanned(own, "--storage", root, *options) == expected


def test_nothing_removes_or_changes_a_snapshot(root: Path, crm: str):
    newer = add_snapshot(real_backups() / "later", root)
    (snapshot_folder(root, str(int(crm) + 1))).mkdir()
    (snapshot_folder(root, str(int(crm) + 1)) / "backup.lock").write_text("DO NOT DELETE\n")
    next(root.glob(f"_data/snapshot/*/{int(newer):016X}/*/*.sst")).unlink()
    before, own = files_of(root), snapshot_folder(root, crm)
    for path in before:
        os.utime(path, (1, 1))
    for storage, code in (root, 0), (root.parent, 0), (own, 2), (own.parent, 2):
        done = bkctl("prune", "--keep-last", 1, "--storage", storage)
        assert (done.code, "bkctl delete" in done.stdout + done.stderr) == (code, False)
    for name, storage in (crm, root), (str(int(crm) + 1), root), (root.name, root.parent):
        done = bkctl("delete", name, "--storage", storage)
        assert (done.code, "br repo snapshot delete" in done.stderr) == (2, True)
    assert bkctl("pin", crm, "--storage", root).code == 1
    assert files_of(root) == before


def test_a_snapshot_displaces_no_other_backup(root: Path, crm: str):
    add_snapshot(real_backups() / "later", root)
    shutil.copytree(real_backups() / "full", root / "20261229")
    done = bkctl("prune", "--keep-last", 1, "--storage", root, "--json")
    assert [each["action"] for each in done.document["backups"]] == ["keep"] * 3
    assert bkctl("delete", "20261229", "--storage", root).code == 0


def test_a_missing_file_is_found_and_recorded(root: Path, crm: str):
    next(root.glob("_data/snapshot/*/*/*/*.sst")).write_bytes(b"")
    assert bkctl("verify", "--storage", root, "--jobs", 1).code == 5
    assert bkctl("status", "--storage", root, "--json").document["status"] == "damaged"


def test_a_snapshot_that_br_is_deleting_is_unfinished(root: Path, crm: str):
    (snapshot_folder(root, crm) / "DELETING").touch()
    next(snapshot_folder(root, crm).glob("backupmeta.datafile.*")).unlink()
    (listed,) = bkctl("list", "--storage", root, "--json").document["backups"]
    assert listed["state"] == "unfinished"
    assert scanned(crm, "--storage", root) == scanned("--storage", root) == (2, "")


def test_a_later_layout_is_refused_and_a_broken_marker_is_not(root: Path, crm: str):
    (marker := root / "_meta/repo.json").write_text(json.dumps({"repo_version": 2}))
    before = files_of(root)
    for words in ("list",), ("scan",), ("scan", crm), ("status",), ("prune", "--keep-last", 1):
        done = bkctl(*words, "--storage", root)
        assert (done.code, "use a newer bkctl" in done.stderr) == (2, True), words
    assert files_of(root) == before
    marker.write_bytes(b"\xff")
    assert scanned("--storage", root)[0] == 0


def test_a_listing_is_sorted_and_resumes(root: Path, crm: str):
    with open_storage(parse_storage(str(root))) as storage:
        names = [each.name for each in storage.list(crm)]
        assert names == sorted(names)
        assert all(storage.stat(name) for name in names)
        assert [each.name for each in storage.list(f"{crm}/", after=names[4])] == names[5:]
        assert [each.name for each in storage.list(f"{crm}/_data")] == names[:13]


@pytest.mark.parametrize("url", ["s3://bucket", "s3://bucket/a/b", "local:///", "local:///a"])
def test_the_repository_of_a_snapshot_directory(url: str):
    own = parse_storage(f"{url.removesuffix('/')}/_meta/snapshot/000000000000F00D")
    assert split_url(own) == (parse_storage(url), str(0xF00D))
