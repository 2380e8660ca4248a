"""Test that damaged keys are read from other replicas, or reported as lost or uncertain."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from bkctl.codec.memcomparable import encode
from bkctl.errors import StorageError
from bkctl.export.output.destination import Destination
from bkctl.mvcc.format.keys import versioned_key
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.source.model.scope import Scope
from bkctl.source.plan.assignment import assign
from bkctl.source.stores import open_salvaged
from bkctl.store.open_store import SourceOptions
from tests.support.console import bkctl
from tests.support.source.replicated_stores import END_TS, KEYS, ROWS, corrupt, make_stores
from tests.tidb.stores import pairs_of

pytestmark = pytest.mark.thorough


def backup(folder: Path, *options: str) -> tuple[int, dict[str, list[dict[str, str]]], str]:
    done = bkctl(
        *("backup", "--db", folder / "stores" / "*", "--storage", folder / "repo", "--name", "x"),
        *("--end-ts", END_TS, "--jobs", 1, "--json", *options),
    )
    return done.code, done.document, done.stderr


def test_replicas_damaged_in_different_places_give_a_complete_backup(tmp_path: Path) -> None:
    first, second, third = make_stores(tmp_path)
    files = [
        corrupt(first, "write", KEYS[3]),
        corrupt(second, "default", KEYS[3]),
        corrupt(third, "write", KEYS[15]),
    ]
    code, report, stderr = backup(tmp_path)
    assert code == 0, stderr
    assert dict(pairs_of(tmp_path / "repo", "x")) == ROWS
    assert all(str(file) in stderr and str(file) in str(report["repairs"]) for file in files)


def test_a_store_with_lost_records_is_the_last_choice_of_a_rebuild(tmp_path: Path) -> None:
    first, *others = make_stores(tmp_path)
    corrupt(first, "write", KEYS[3])
    for store in others:
        shutil.rmtree(store / "raft-engine")
    code, report, stderr = backup(tmp_path, "--skip-damaged", "--recovery", "rebuild")
    assert (code, bool(report["uncertain"])) == (8, True), stderr
    assert report["total_kvs"] == len(ROWS)


def test_an_export_is_repaired_too(tmp_path: Path) -> None:
    first, _, _ = make_stores(tmp_path)
    corrupt(first, "write", KEYS[3])
    done = bkctl(
        *("export", "--db", tmp_path / "stores" / "*", "--to", tmp_path / "out", "--at", END_TS),
        *("--format", "csv", "--jobs", 1),
    )
    assert done.code == 0, done.stderr
    files = (tmp_path / "out").glob("*.csv")
    assert sum(len(each.read_text().splitlines()) - 1 for each in files) == len(ROWS)


def test_a_key_that_is_corrupt_in_all_replicas_requires_skip_damaged(tmp_path: Path) -> None:
    for store in make_stores(tmp_path):
        corrupt(store, "write", KEYS[3])
    code, _, stderr = backup(tmp_path)
    assert (code, "bkctl doctor" in stderr, "--skip-damaged" in stderr) == (3, True, True)
    code, report, stderr = backup(tmp_path, "--skip-damaged")
    assert (code, "uncertain" in report) == (8, False), stderr
    saved = dict(pairs_of(tmp_path / "repo", "x-partial"))
    assert saved.items() <= ROWS.items()
    assert KEYS[3] not in saved
    assert len(saved) >= len(ROWS) - 3


def test_damage_that_takes_the_quorum_away_makes_keys_uncertain(tmp_path: Path) -> None:
    stores = make_stores(tmp_path)
    for store in stores[:2]:
        for path in (store / "db").glob("MANIFEST-*"):
            path.write_bytes(b"")
    with open_salvaged([SourceOptions(each) for each in stores]) as opened:
        found = assign(opened, Scope(END_TS), lambda: False)
    assert (found.without_quorum, found.minority, found.lost) == ((2,), (), ())
    assert backup(tmp_path)[0] == 3
    code, report, stderr = backup(tmp_path, "--skip-damaged")
    assert code == 8, stderr
    assert [(each["start_key"], each["end_key"]) for each in report["uncertain"]] == [("", "")]
    assert dict(pairs_of(tmp_path / "repo", "x-partial")) == ROWS
    assert "uncertain" in bkctl("show", "x-partial", "--storage", tmp_path / "repo").stdout


def test_a_missing_quorum_without_damage_still_requires_allow_minority(tmp_path: Path) -> None:
    for store in make_stores(tmp_path)[1:]:
        shutil.rmtree(store)
    code, _, stderr = backup(tmp_path, "--skip-damaged")
    assert (code, "--allow-minority" in stderr) == (3, True)


def test_an_invalid_record_on_all_replicas_needs_no_second_run(tmp_path: Path) -> None:
    invalid = {("write", versioned_key(KEYS[3], 30)): b"P\x19"}  # Its value does not exist.
    make_stores(tmp_path, invalid, invalid, invalid)
    code, _, stderr = backup(tmp_path, "--skip-damaged")
    assert code == 8, stderr
    assert not (tmp_path / "repo" / "x").exists()
    assert set(ROWS) - set(dict(pairs_of(tmp_path / "repo", "x-partial"))) == {KEYS[3]}


def test_only_the_locked_keys_are_lost_with_their_primary_key(tmp_path: Path) -> None:
    lock = b"D" + bytes([2 * len(KEYS[3])]) + KEYS[3] + b"\x19\x01"
    locks = {("lock", b"z" + encode(b"k10-%03d" % number)): lock for number in range(100)}
    for store in make_stores(tmp_path, locks, locks, locks):
        corrupt(store, "write", KEYS[3])
    code, report, stderr = backup(tmp_path, "--skip-damaged")
    assert code == 8, stderr
    assert sum("outcome is unknown" in each["reason"] for each in report["lost"]) == len(locks)
    assert set(KEYS[6:]) <= set(dict(pairs_of(tmp_path / "repo", "x-partial")))


def fail_to_publish(*_: object) -> None:
    raise StorageError("the destination is full")


def test_a_resumed_backup_still_reports_keys_with_unresolved_locks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = b"D" + bytes([2 * len(KEYS[3])]) + KEYS[3] + b"\x19\x01"
    locks = {("lock", b"z" + encode(KEYS[10])): lock}
    for store in make_stores(tmp_path, locks, locks, locks):
        corrupt(store, "write", KEYS[3])
    with monkeypatch.context() as patch:
        patch.setattr(BackupDir, "publish", fail_to_publish)
        assert "the destination is full" in backup(tmp_path, "--skip-damaged")[2]
    code, report, stderr = backup(tmp_path, "--skip-damaged", "--resume")
    assert code == 8, stderr
    assert KEYS[10].hex() in [each["start_key"].lower() for each in report["lost"]]


def test_starting_again_as_partial_keeps_a_backup_that_was_resumed(tmp_path: Path) -> None:
    invalid = {("write", versioned_key(KEYS[3], 30)): b"P\x19"}
    make_stores(tmp_path, invalid, invalid, invalid)
    assert backup(tmp_path)[0] == 3
    code, _, stderr = backup(tmp_path, "--skip-damaged", "--resume")
    assert code == 8, stderr
    assert (tmp_path / "repo" / "x" / "backup.lock").exists()


def test_an_export_is_not_resumed_if_other_keys_are_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stores = make_stores(tmp_path)
    intact = shutil.copytree(stores[0], tmp_path / "intact")
    for store in stores:
        corrupt(store, "write", KEYS[3])
    command = (
        *("export", "--db", tmp_path / "stores" / "*", "--to", tmp_path / "out", "--at", END_TS),
        *("--format", "csv", "--jobs", 1, "--skip-damaged"),
    )
    with monkeypatch.context() as patch:
        patch.setattr(Destination, "finish", fail_to_publish)
        assert "the destination is full" in bkctl(*command).stderr
    shutil.copytree(intact, stores[0], dirs_exist_ok=True)
    done = bkctl(*command, "--resume")
    assert (done.code, "cannot resume the export" in done.stderr) == (2, True), done.stderr
