"""Test how seal handles missing, outdated, duplicate or corrupt data, and what it advises."""

from __future__ import annotations

import json
import shutil
import time
from pathlib import Path

import pytest
from msgspec import structs

from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.repository.backup_dir.checkpoint import write_checkpoints
from bkctl.storage.url import open_storage, parse_storage
from tests.backup.parts.commands import Fleet
from tests.backup.parts.conftest import ACKED, END_TS, SECOND_ID
from tests.support.backup.real_parts import ACKED as FIGURES
from tests.support.backup.real_parts import figures
from tests.support.backup.sealing import CHOSEN, FIRST, rewrite, sealed, state_of
from tests.support.console import bkctl
from tests.support.real_stores import truth, unpack
from tests.support.system.power_loss import cut


def refused(fleet: Fleet, what: str, store: int = CHOSEN) -> None:
    """Assert that `seal` reports `what`, says to rerun `store`, and publishes nothing."""
    done = fleet.seal()
    assert done.code == 3, (done.stdout, done.stderr)
    assert any(what in error["message"] for error in done.document["errors"]), done.stdout
    remedies = done.document["remedies"]
    assert any(f"store {store}" in remedy for remedy in remedies), remedies
    assert all("bkctl backup --part --db" in remedy for remedy in remedies)
    assert not (fleet.folder / "backupmeta").exists()


def test_unfinished_range_is_rejected(taken: Fleet) -> None:
    for path in taken.folder.glob(f"parts-done/store-{CHOSEN}/*"):
        path.unlink()
    refused(taken, f"replica is on store {CHOSEN}, whose --part run has not backed up")
    taken.parts(FIRST)
    sealed(taken)


def test_missing_state_file_is_rejected(taken: Fleet) -> None:
    (taken.folder / f"parts/store-{CHOSEN}.state").unlink()
    # The two others are a majority, and one of them has to do what the third had done.
    done = taken.seal()
    assert (done.code, len(done.document["remedies"])) == (3, 1)
    taken.parts(1)
    sealed(taken)


@pytest.mark.thorough
def test_store_backup_with_another_time_range_is_rejected(taken: Fleet) -> None:
    done = taken.part(FIRST, "--end-ts", END_TS + 1)
    assert done.code == 2
    assert "was started with end_ts" in done.stderr
    rewrite(taken, CHOSEN, settings="another's")
    refused(taken, "with different options or for a different time range")
    taken.parts(FIRST)
    sealed(taken)


def test_state_from_before_end_ts_is_rejected(taken: Fleet) -> None:
    end_ms = END_TS >> 18
    rewrite(taken, CHOSEN, pinned_ms=end_ms - 1)
    refused(taken, "before --end-ts was safely past")
    rewrite(taken, CHOSEN, pinned_ms=end_ms + 9_000, is_live=True)
    refused(taken, "before --end-ts was safely past")
    rewrite(taken, CHOSEN, pinned_ms=end_ms + 9_000, is_live=False)
    sealed(taken)


def test_state_written_before_end_ts_by_the_storage_clock_is_rejected(taken: Fleet) -> None:
    import os

    path = taken.folder / f"parts/store-{CHOSEN}.state"
    early = (END_TS >> 18) / 1000 - 60
    os.utime(path, (early, early))
    refused(taken, "before --end-ts was safely past")


def test_store_of_another_cluster_is_rejected(taken: Fleet) -> None:
    ident = structs.replace(state_of(taken, CHOSEN).ident, cluster_id=1)
    rewrite(taken, CHOSEN, ident=ident)
    refused(taken, f"it belongs to cluster 1, not {truth('txn-three')['cluster_id']}")


def test_unapplied_committed_entries_are_rejected(taken: Fleet) -> None:
    state = state_of(taken, CHOSEN)
    behind = [
        structs.replace(each, applied_to=each.applied_to - 1) for each in state.replica_statuses
    ]
    rewrite(taken, CHOSEN, replica_statuses=tuple(behind), decided={})
    refused(taken, "committed Raft log entries that its --part run did not apply")
    taken.parts(FIRST)
    sealed(taken)


@pytest.mark.thorough
def test_corrupt_or_missing_sst_file_is_rejected(taken: Fleet) -> None:
    first, second = sorted(taken.folder.glob("*.sst"))
    data = bytearray(first.read_bytes())
    data[len(data) // 2] ^= 1
    first.write_bytes(data)
    refused(taken, "whose --part run has not backed up")
    taken.parts(FIRST)
    second.unlink(missing_ok=True)
    for path in taken.folder.glob("*.sst"):
        path.unlink()
        break
    refused(taken, "whose --part run has not backed up")
    taken.parts(FIRST)
    sealed(taken)


def test_repeated_run_keeps_finished_ranges(taken: Fleet) -> None:
    before = sorted(taken.folder.glob("*.sst"))
    done = taken.part(FIRST)
    assert (done.code, done.document["resumed"]) == (0, 1)
    assert sorted(taken.folder.glob("*.sst")) == before
    sealed(taken)


def test_corrupt_or_misplaced_state_file_is_rejected(taken: Fleet) -> None:
    path = taken.folder / f"parts/store-{CHOSEN}.state"
    whole = path.read_bytes()
    path.write_bytes(whole.replace(b'"last_index": ', b'"last_index": 1', 1))
    refused(taken, "its checksum is wrong")
    shutil.copy(taken.folder / f"parts/store-{SECOND_ID}.state", path)
    refused(taken, f"the state of a different store, store {SECOND_ID}")
    taken.parts(FIRST)
    sealed(taken)


def test_checkpoint_with_files_of_another_store_is_rejected(taken: Fleet) -> None:
    with open_storage(parse_storage(str(taken.storage))) as storage:
        (finished,) = PartsFolder(storage, taken.name).records(CHOSEN)
        files = []
        for file in finished.files:
            name = f"{SECOND_ID}{file.name.removeprefix(str(CHOSEN))}"
            shutil.copy(taken.folder / file.name, taken.folder / name)
            files.append(structs.replace(file, name=name))
        folder = f"parts-done/store-{CHOSEN}"
        shutil.rmtree(taken.folder / folder)
        changed = structs.replace(finished, files=tuple(files))
        write_checkpoints(storage, taken.name, [changed], folder)
    refused(taken, "whose --part run has not backed up")
    taken.parts(FIRST)
    sealed(taken)


def test_partially_deleted_backup_is_rejected(taken: Fleet) -> None:
    lock = taken.folder / "backup.lock"
    lock.write_text(lock.read_text().replace("{", '{"deleted": true, ', 1))
    for done in (taken.seal(), taken.part(FIRST)):
        assert (done.code, "is being deleted" in done.stderr) == (2, True), done.stderr


def test_seal_writes_metrics_and_runs_hooks(taken: Fleet, tmp_path: Path) -> None:
    metrics, told = tmp_path / "bkctl.prom", tmp_path / "told"
    done = taken.seal("--metrics-file", metrics, "--on-success", f"cat > {told}")
    assert done.code == 0, done.stderr
    assert "bkctl_backup_last_success" in metrics.read_text()
    assert figures(json.loads(told.read_text())) == FIGURES


def test_range_backed_up_by_two_stores_is_used_once(taken: Fleet) -> None:
    own, other = (taken.folder / f"parts-done/store-{number}" for number in (CHOSEN, SECOND_ID))
    shutil.rmtree(other, ignore_errors=True)
    shutil.copytree(own, other)
    (taken.folder / f"{SECOND_ID}_10_5_doubled.sst").write_bytes(b"of another store")
    sealed(taken)


def test_unchanged_ranges_are_sealed_without_files(taken: Fleet) -> None:
    (record,) = taken.folder.glob(f"parts-done/store-{CHOSEN}/*.json")
    state = state_of(taken, CHOSEN)
    with open_storage(parse_storage(str(taken.storage))) as storage:
        parts_folder = PartsFolder(storage, taken.name)
        (finished,) = parts_folder.records(CHOSEN)
        record.unlink()
        for as_of in ((1, 2, 3, 4, 5), state.as_of(finished.region_id)):
            unchanged = structs.replace(finished, files=(), as_of=as_of)
            parts_folder.write_unchanged(CHOSEN, [unchanged])
            done = taken.seal()
            assert done.code == (0 if as_of[0] != 1 else 3), done.stderr
    report = done.document
    assert report["ranges"] == {"total": 0, "done": 0, "failed": 0, "skipped": 1}
    assert report["skipped"][0]["reason"].startswith("unchanged since")
    assert [path.name for path in taken.folder.glob("*.sst")] == []


def test_store_with_an_older_raft_log_is_rejected(taken: Fleet) -> None:
    state = state_of(taken, CHOSEN)
    newer = [
        structs.replace(each, last_index=each.last_index + 1) for each in state.replica_statuses
    ]
    rewrite(taken, CHOSEN, replica_statuses=tuple(newer), host="there", db="/newer")
    done = taken.part(FIRST)
    assert done.code == 2, done.stderr
    for what in (
        f"copy of store {CHOSEN} is corrupt or older",
        "than /newer on there",
        "its Raft log of region",
    ):
        assert what in done.stderr
    assert list(taken.folder.glob("*.sst"))


@pytest.mark.thorough
def test_corrupt_copy_of_a_store_is_rejected(taken: Fleet, tmp_path: Path) -> None:
    copy = unpack("txn-three", tmp_path)[FIRST]
    log = copy / "raft-engine/0000000000000001.raftlog"
    cut(log, _last_sound(log) - 20_000)
    again = Fleet([copy], taken.storage, **ACKED)
    done = again.part(0)
    assert done.code == 2, done.stderr
    assert f"copy of store {CHOSEN} is corrupt or older" in done.stderr
    assert "specify that copy with --db, or start a new backup" in done.stderr
    sealed(taken)


def _last_sound(log: Path) -> int:
    """Return the length of a log file without its preallocated trailing zeros."""
    return len(log.read_bytes().rstrip(b"\0"))


def test_sealed_backup_accepts_no_further_runs(taken: Fleet) -> None:
    sealed(taken)
    for done, what in (
        (taken.seal(), "is already a complete backup"),
        (taken.part(FIRST), "is already sealed"),
    ):
        assert done.code == 2
        assert what in done.stderr


def test_part_and_ordinary_backups_cannot_be_mixed(taken: Fleet, tmp_path: Path) -> None:
    nothing = Fleet(taken.stores, taken.storage, name="nothing")
    assert "was never started" in nothing.seal().stderr
    whole = Fleet(taken.stores[1:], tmp_path / "other", name="whole", **ACKED)
    (whole.folder).mkdir(parents=True)
    (whole.folder / "backup.lock").write_text('{"settings": {"mode": "txn"}}')
    done = whole.seal()
    assert (done.code, "was not started with --part" in done.stderr) == (2, True)
    (whole.folder / "backup.lock").write_text('{"settings": {"part": true}}')
    done = whole.seal()
    assert (done.code, "are corrupt" in done.stderr) == (1, True)
    resumed = bkctl(
        "backup",
        "--db",
        taken.stores[0],
        "--region-map",
        "store",
        "--storage",
        taken.storage,
        "--name",
        taken.name,
        "--resume",
        "--end-ts",
        END_TS,
    )
    assert resumed.code == 2, resumed.stderr


@pytest.mark.thorough
def test_concurrent_runs_for_a_store_are_locked_out(taken: Fleet) -> None:
    with open_storage(parse_storage(str(taken.storage))) as storage:
        parts_folder = PartsFolder(storage, taken.name)
        with parts_folder.lock(CHOSEN, "backup --part", lambda message: None):
            for done in (taken.part(FIRST), taken.seal()):
                assert done.code == 6
                assert f"the part of store {CHOSEN} of backup night is in use by" in done.stderr
            assert taken.part(1).code == 0
            gone = bkctl(
                "prune", "--storage", taken.storage, "--keep-last", 1, "--leftovers-after", "0s"
            )
            assert gone.code == 0, gone.stderr
            assert (taken.folder / "backup.lock").exists()
    sealed(taken)


def test_other_commands_treat_an_unsealed_backup_as_incomplete(taken: Fleet) -> None:
    shown = bkctl("list", "--storage", taken.storage)
    assert "per-store backups: 3, not sealed yet" in shown.stdout
    assert bkctl("show", taken.name, "--storage", taken.storage).code == 0
    assert bkctl("verify", taken.name, "--storage", taken.storage).code == 2
    prune = ("prune", "--storage", taken.storage, "--keep-last", 1)
    assert bkctl(*prune).code == 0
    assert (taken.folder / "backup.lock").exists()
    assert bkctl(*prune, "--leftovers-after", "0s").code == 0
    assert not list(taken.folder.rglob("*.*"))


@pytest.mark.parametrize(
    ("options", "what"),
    [
        (("--end-ts", (int(time.time()) + 3600) * 1000 << 18), "is in the future"),
        (("--resume",), "remove --resume"),
        (("--region-map", "none"), "specify --region-map store"),
        (("--raft-log", "all"), "remove --raft-log"),
        (("--store-id", 2), "remove --store-id"),
        (("--storage", "noop://"), "discards all data"),
        (("--wait", "soon"), "--wait"),
    ],
)
def test_incompatible_options_are_rejected(
    stores: list[Path], tmp_path: Path, options: tuple[object, ...], what: str
) -> None:
    done = Fleet(stores, tmp_path / "repository", **ACKED).part(0, *options)
    assert (done.code, what in done.stderr) == (2, True), done.stderr
    assert not (tmp_path / "repository").exists()


def test_part_takes_one_store_and_wait_requires_part(stores: list[Path], tmp_path: Path) -> None:
    done = Fleet(stores, tmp_path / "repository", **ACKED).part(0, "--db", stores[1])
    assert (done.code, "specify one --db" in done.stderr) == (2, True)
    plain = bkctl("backup", "--db", stores[0], "--wait", "5m", "--region-map", "store")
    assert (plain.code, "--wait requires --part" in plain.stderr) == (2, True)
