"""Test --part backups: waiting for other stores, chains, transaction locks and encryption."""

from __future__ import annotations

import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs
from msgspec.structs import replace

from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.catalog.chain_coverage import link_of
from bkctl.repository.catalog.loaded_chain import load_backup
from bkctl.source.locks import AskCluster
from bkctl.source.plan import tidb_safe_point as stored_safe_point
from bkctl.source.results import RangeFailure
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import open_storage, parse_storage
from tests.backup.parts.commands import Fleet, content
from tests.backup.parts.conftest import ACKED, END_TS, FIRST_ID, SECOND_ID, STALE_ID
from tests.support.backup.real_parts import ACKED as FIGURES
from tests.support.backup.real_parts import figures, options_of, window_of
from tests.support.backup.sealing import rewrite, state_of
from tests.support.backup.unfinished_parts import begun, in_use
from tests.support.console import bkctl
from tests.support.real_stores import truth

pytestmark = pytest.mark.thorough


def test_stores_that_wait_need_only_one_run_each(stores: list[Path], tmp_path: Path) -> None:
    fleet = Fleet(stores, tmp_path / "repository", **ACKED)
    with ThreadPoolExecutor() as threads:
        for done in threads.map(lambda number: begun(fleet, number, "--wait", "50s"), range(3)):
            assert done.returncode == 0, done.stderr
    done_seal = fleet.seal()
    # A third part that came when two had agreed already may have changed what counts.
    for _ in range(3):
        if done_seal.code == 0:
            break
        for number, store in enumerate((FIRST_ID, SECOND_ID, STALE_ID)):
            if any(f"(store {store})" in remedy for remedy in done_seal.document["remedies"]):
                assert begun(fleet, number).returncode == 0
        done_seal = fleet.seal()
    assert done_seal.code == 0, done_seal.stderr
    assert figures(done_seal.document) == FIGURES


def test_store_backup_after_gc_has_passed_is_rejected(
    stores: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet = Fleet(stores, tmp_path / "repository", **ACKED)
    assert fleet.part(0).code == 0
    monkeypatch.setattr(stored_safe_point, "fallback_safe_point", lambda *_: END_TS + 1)
    assert fleet.part(1).code == 0  # the other store's replicas count, so nothing is read
    refused = fleet.part(0)
    assert (refused.code, fleet.seal().code) == (2, 3)
    assert "GC may have removed versions" in refused.stderr


def test_waiting_for_other_stores_times_out(stores: list[Path], tmp_path: Path) -> None:
    done = Fleet(stores, tmp_path / "repository", **ACKED).part(2, "--wait", "1s")
    assert done.code == 3
    assert f"--part has not run for store {FIRST_ID}, {SECOND_ID}" in done.document["left"][0]
    assert "--wait timed out" in done.stderr


def test_incremental_backup_continues_from_a_sealed_one(stores: list[Path], tmp_path: Path) -> None:
    full, last = window_of("full1"), window_of("full2")
    storage = tmp_path / "repository"
    first = Fleet(stores, storage, name="a", incremental=True, end_ts=full["end_ts"])
    first.parts(0, 1, 2, 0)
    sealed = first.seal().document
    assert (sealed["start_ts"], bool(sealed["contents"])) == (0, True)
    second = Fleet(stores, storage, name="b", incremental=True, end_ts=last["end_ts"])
    second.parts(0, 1, 2, 0)
    done = second.seal()
    assert done.code == 0, done.stderr
    assert (done.document["base"], done.document["start_ts"]) == ("a", full["end_ts"])
    assert figures(done.document) == figures(window_of("inc12"))
    first.together(0, 1, 2)
    assert content(done.document) == content(second.together(0, 1, 2))
    # A chain as any other: merged, it is the full backup.
    merged = bkctl("merge", "--storage", storage, "--json", "--progress", "none")
    assert figures(merged.document) == figures(last), merged.stderr


def test_seal_extends_the_retention_of_the_base(
    taken: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert taken.seal().code == 0
    keys = {name: ACKED[name] for name in ("start_key", "end_key")}
    after = Fleet(
        taken.stores, taken.storage, name="b", incremental=True, end_ts=END_TS + 1, **keys
    )
    after.parts(0, 1, 2, 0)
    extended: list[str] = []
    monkeypatch.setattr(LocalStorage, "retention_seconds", 60)
    monkeypatch.setattr(
        LocalStorage, "extend_retention", lambda _, name, until: extended.append(name)
    )
    assert after.seal().code == 0
    assert extended[-1] == f"{taken.name}/backupmeta"


def test_ranges_that_a_store_read_in_full_replace_the_base(
    taken: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert taken.seal().code == 0
    keys = {name: ACKED[name] for name in ("start_key", "end_key")}
    after = Fleet(
        taken.stores, taken.storage, name="b", incremental=True, end_ts=END_TS + 1, **keys
    )

    def mark_in_full(plan, *_):
        """Decide on the store, unknown to seal, that the ranges must be read in full."""
        return replace(plan, ranges=tuple(replace(each, takes_all=True) for each in plan.ranges))

    monkeypatch.setattr("bkctl.source.plan.build_plan.since_base", mark_in_full)
    after.parts(0, 1, 0)
    report = after.seal().document
    assert report["total_kvs"] > 0
    assert {each["start_ts"] for each in report["covered"]} == {0}

    # Earlier versions recorded such ranges as incremental.
    with open_storage(parse_storage(str(taken.storage))) as storage:
        backup = load_backup(BackupDir(storage, "b"))
        covered = tuple(replace(each, start_ts=END_TS) for each in backup.report.covered)
        old_report = replace(backup.report, covered=covered)
        link = link_of(backup.backup_dir, backup.meta, old_report, None)
    assert all(link.in_full.has(file.keys) for file in backup.meta.files)


def test_chain_continues_if_all_files_came_from_one_store(taken: Fleet) -> None:
    assert taken.seal().code == 0
    assert len({path.name.partition("_")[0] for path in taken.folder.glob("*.sst")}) == 1
    keys = {name: ACKED[name] for name in ("start_key", "end_key")}
    after = Fleet(
        taken.stores, taken.storage, name="b", incremental=True, end_ts=END_TS + 1, **keys
    )
    after.parts(0, 1, 0)
    done = after.seal()
    assert (done.code, done.document["base"], done.document["total_kvs"]) == (0, taken.name, 0)
    together = bkctl(
        "verify",
        "--all",
        "--storage",
        taken.storage,
        "--level",
        "deep",
        "--json",
    )
    assert together.code == 0, together.stderr


def test_seal_fails_if_the_base_is_no_longer_the_newest(stores: list[Path], tmp_path: Path) -> None:
    storage = tmp_path / "repository"
    keys = {name: ACKED[name] for name in ("start_key", "end_key")}
    times = [window_of(name)["end_ts"] for name in ("full1", "full2", "acked")]
    base = Fleet(stores, storage, name="n0", end_ts=times[0], **keys)
    base.parts(0, 1, 0)
    assert base.seal().code == 0
    late = Fleet(stores, storage, name="late", incremental=True, end_ts=times[2], **keys)
    late.parts(0)
    between = Fleet(stores, storage, name="between", incremental=True, end_ts=times[1], **keys)
    between.parts(0, 1, 0)
    assert between.seal().code == 0
    done = late.seal()
    assert done.code == 3
    assert (
        "base backup n0, but that has changed (builds on between"
        in done.document["errors"][0]["message"]
    )
    assert late.part(2).code == 2


def locked(stores: list[Path], storage: Path) -> Fleet:
    """Set up per-store backups of the locked keys, of which only some can be resolved."""
    window: dict[str, Any] = {**options_of(window_of("full3")), "start_key": "7A7A2F6C6F636B2F"}
    del window["end_key"]
    return Fleet(stores, storage, resolve_locks=True, **window)


@pytest.fixture(scope="module")
def decided_once(stores: list[Path], tmp_path_factory: pytest.TempPathFactory) -> Fleet:
    fleet = locked(stores, tmp_path_factory.mktemp("decided") / "repository")
    fleet.part(0)
    fleet.part(1)
    fleet.parts(2, 0, 1)
    return fleet


@pytest.fixture
def decided(decided_once: Fleet, tmp_path: Path) -> Fleet:
    """Return a copy of the unsealed per-store backups of the locked keys."""
    shutil.copytree(decided_once.storage, tmp_path / "repository")
    return locked(decided_once.stores, tmp_path / "repository")


def test_offline_locks_are_resolved_as_on_a_single_machine(decided: Fleet) -> None:
    fleet = decided
    done = fleet.seal()
    assert done.code == 0, done.stderr
    together = fleet.together(0, 1, 2)
    for report in (done.document, together):
        report["decided_locks"].sort(key=lambda lock: lock["key"])
    assert content(done.document) == content(together)
    assert any(lock.get("presumed") for lock in together["decided_locks"])


def test_inferred_lock_outcomes_require_unchanged_raft_states(decided: Fleet) -> None:
    fleet = decided
    state = state_of(fleet, STALE_ID)
    elsewhere = [
        structs.replace(each, last_term=each.last_term + 1)
        if each.start_key < b"\x70" and each.last_term
        else each
        for each in state.replica_statuses
    ]
    assert elsewhere != list(state.replica_statuses)
    for changes in ({"is_live": True}, {"replica_statuses": tuple(elsewhere)}):
        rewrite(fleet, STALE_ID, **changes)
        done = fleet.seal()
        assert done.code == 3, done.stderr
        assert any(
            "has not backed up this range" in each["message"] for each in done.document["errors"]
        )
        rewrite(fleet, STALE_ID, replica_statuses=state.replica_statuses, is_live=False)
    assert fleet.seal().code == 0


def test_unresolvable_locks_prevent_sealing(
    stores: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet = locked(stores, tmp_path / "repository")
    asked = []

    def resolve(ask: AskCluster, failures: list[RangeFailure]) -> list[RangeFailure | None]:
        """Report all locks as resolved by the cluster, although they remain in this store."""
        asked.append((ask.cluster.pd, ask.cluster_id, len(failures)))
        return [None] * len(failures)

    monkeypatch.setattr(AskCluster, "__call__", resolve)
    monkeypatch.setattr("bkctl.source.locks._APPLY_SECONDS", 0.1)
    living = ("--pd", "pd:2379", "--gc-safe-point", "1", "--wait-locks", "0s")
    # The Region with the locks is assigned to the second store.
    with in_use(stores[0]), in_use(stores[1]):
        known = "--gc-safe-point", "1"
        codes = [begun(fleet, number, *known).returncode for number in (1, 0, 1)]
        codes.append(begun(fleet, 1, *known, "--wait-locks", "1s").returncode)
        codes.append(fleet.part(1, *living).code)
    assert 4 in codes
    assert codes[-1] == codes[-2] == codes[-3]
    assert set(asked) == {("pd:2379", truth("txn-three")["cluster_id"], asked[0][2])}
    done = fleet.seal()
    assert done.code == 4, done.stderr
    assert "after the lock's transaction has ended" in done.document["errors"][0]["message"]
    assert not (fleet.folder / "backupmeta").exists()


def test_all_stores_use_the_same_encryption(stores: list[Path], tmp_path: Path) -> None:
    key = tmp_path / "key"
    key.write_text("ab" * 16)
    key.chmod(0o600)
    crypter = {"crypter.method": "aes128-ctr", "crypter.key_file": key}
    fleet = Fleet(stores, tmp_path / "repository", **ACKED, **crypter)
    fleet.parts(0, 1, 0)
    assert fleet.part(2, "--crypter.method", "plaintext").code == 2
    done = fleet.seal("--crypter.method", "aes128-ctr", "--crypter.key-file", key)
    assert figures(done.document) == FIGURES, done.stderr
    deep = ("verify", "--storage", fleet.storage, "--level", "deep", "--json")
    assert bkctl(*deep, "--crypter.method", "aes128-ctr", "--crypter.key-file", key).code == 0


def test_sealed_report_lists_the_per_store_backups(taken: Fleet) -> None:
    done = taken.seal()
    assert [(part["store_id"], part["ranges"]) for part in done.document["parts"]] == [
        (STALE_ID, 0),
        (FIRST_ID, 1),
        (SECOND_ID, 0),
    ]
    stored = json.loads((taken.folder / "report.json").read_text())
    assert stored["parts"] == done.document["parts"]
    shown = bkctl("show", taken.name, "--storage", taken.storage, "--json")
    assert shown.document["report"]["parts"] == stored["parts"]


def test_a_late_run_keeps_the_files_of_a_sealed_backup(taken, monkeypatch):
    assert taken.seal().code == 0
    files = sorted(taken.folder.glob("*.sst"))
    monkeypatch.setattr("bkctl.backup.parts.register._refuse_sealed", lambda folder: None)
    done = taken.part(0)
    assert (done.code, sorted(taken.folder.glob("*.sst"))) == (2, files), done.stderr
