"""Test rounds, in which the stores agree on the end timestamp and seal the backup themselves."""

from __future__ import annotations

import json
import shlex
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from bkctl.backup.parts import register, run_round
from bkctl.backup.parts.finished_ranges import as_final
from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.parts.quorum import Quorum
from bkctl.codec.tso import compose, format_ts, physical_ms
from bkctl.errors import CancelledError
from bkctl.source.plan import tidb_safe_point
from bkctl.storage.url import open_storage, parse_storage
from tests.backup.parts.commands import Fleet
from tests.backup.parts.conftest import ACKED, END_TS, FIRST_ID, SECOND_ID, STALE_ID
from tests.remote.dask.stores import figures
from tests.support.backup.sealing import rewrite, sealed, state_of
from tests.support.backup_schedule import chain_shows
from tests.support.console import Outcome, bkctl, process
from tests.support.real_stores import unpack

pytestmark = pytest.mark.thorough

CRONTAB = Path(__file__).parents[3] / "examples/fleet/crontab"


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_round, "pause_for", lambda *_: None)


def part(store: Path, storage: Path, wait: str, *more: object) -> Outcome:
    """Run the example's cron line on a stopped store."""
    (line,) = (each for each in CRONTAB.read_text().splitlines() if "backup --part" in each)
    words = shlex.split(line)
    words = words[words.index("backup") : words.index("--db")]
    keys = "--start-key", ACKED["start_key"], "--end-key", ACKED["end_key"]
    return bkctl(*words, "--db", store, "--storage", storage, "--wait", wait, *keys, *more)


def test_round_is_taken_over_and_a_late_store_withdraws(
    stores: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def die(*_: object) -> None:
        raise CancelledError(0)

    storage, told = tmp_path / "repository", tmp_path / "told"
    for store in stores[:2]:
        # The store opens or joins the round, and dies after recording its state.
        with monkeypatch.context() as patch:
            patch.setattr(register.Joining, "joined", die)
            patch.setattr("bkctl.backup.parts.replica_selection.Waiting.for_change", die)
            assert part(store, storage, "1h").code >= 128
    done = part(stores[0], storage, "0s", "--json", "--on-success", f"cat > {told}")
    assert done.code == 0, done.stderr
    assert [each["store_id"] for each in json.loads(told.read_text())["parts"]] == [
        FIRST_ID,
        SECOND_ID,
    ]
    assert f"warning: store {STALE_ID} was not read" in done.stderr
    assert f"warning: the backup on store {SECOND_ID} stopped before it had finished" in done.stderr
    told.unlink()
    late = part(stores[2], storage, "0s", "--on-success", f"cat > {told}")
    assert (late.code, "came too late" in late.stderr, told.exists()) == (0, True, False), (
        late.stderr
    )
    assert [path.parent.name for path in storage.glob("*/backup.lock")] == [done.document["name"]]
    # An hour later, the other stores have stopped taking backups, which must not go unnoticed.
    monkeypatch.setattr(run_round, "time", SimpleNamespace(time=lambda: time.time() + 3500))
    assert part(stores[2], storage, "0s").code == 3


def test_a_late_store_withdraws_if_an_earlier_round_had_a_longer_wait(
    stores: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def die(*_: object) -> None:
        raise CancelledError(0)

    storage = tmp_path / "repository"
    for wait, present in (("2h", stores[1:]), ("1h", stores[:2])):
        for store in present:
            with monkeypatch.context() as patch:
                patch.setattr(register.Joining, "joined", die)
                patch.setattr("bkctl.backup.parts.replica_selection.Waiting.for_change", die)
                assert part(store, storage, wait).code >= 128
        assert part(present[0], storage, "0s").code == 0
    late = part(stores[2], storage, "0s")
    assert (late.code, "warning: this store came too late" in late.stderr) == (0, True), late.stderr


def test_store_alone_fails_and_its_stale_round_is_not_joined(
    stores: list[Path], tmp_path: Path
) -> None:
    runs = [part(store, tmp_path / "repository", "0s", "--json") for store in stores[:2]]
    assert [each.code for each in runs] == [3, 3], runs[1].stderr
    assert runs[0].document["name"] != runs[1].document["name"]


def test_remedy_keeps_the_options_of_the_host(stores: list[Path], tmp_path: Path) -> None:
    fleet = Fleet(stores, tmp_path / "repository", resolve_locks=True, wait_locks="1m", **ACKED)
    limits = "--read-limit", "1000000000", "--priority", "normal"
    done = fleet.part(0, "--wait", "0s", "--log-format", "json", *limits)
    assert '"published"' not in done.stderr
    for remedy in fleet.seal().document["remedies"]:
        assert "--resolve-locks --wait-locks 1m" in remedy
        assert "--wait 0s" in remedy
        assert shlex.join(limits) in remedy


def test_seal_mentions_gc_if_ranges_of_a_running_cluster_are_missing(
    stores: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bkctl.backup.parts.seal.may_be_collected", lambda *_: True)
    fleet = Fleet(stores, tmp_path / "repository", **ACKED)
    fleet.parts(1)
    assert "GC life time" not in fleet.seal().stderr
    monkeypatch.setattr(Quorum, "is_dead", False)
    done = fleet.seal()
    assert (done.code, "GC life time" in done.stderr) == (3, True), done.stderr


def test_safe_point_from_pd_is_checked_again_if_gc_is_not_held(
    stores: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "bkctl.clients.pd_http.safe_point.fetch_gc_safe_point", lambda *_: END_TS - 1
    )
    monkeypatch.setattr("bkctl.clients.settled_tso.take_settled_tso", lambda *_, **__: None)
    monkeypatch.setattr(tidb_safe_point, "stored_safe_point", lambda _: END_TS + 1)
    fleet = Fleet(stores, tmp_path / "repository", allow_minority=True, **ACKED)
    done = fleet.part(0, "--pd", "127.0.0.1:0", "--gc-ttl", "0s", "--no-resolve-locks")
    assert (done.code, "GC may have removed" in done.stderr) == (2, True), done.stderr
    assert "--gc-ttl 0s" in shlex.join(state_of(fleet, FIRST_ID).options)
    # The same holds if PD does not accept the service safe point.
    monkeypatch.setattr("bkctl.source.gc_hold.GcHold.begin", lambda *_, **__: False)
    done = fleet.part(0, "--pd", "127.0.0.1:0", "--gc-ttl", "25h", "--no-resolve-locks")
    assert (done.code, "GC may have removed" in done.stderr) == (2, True), done.stderr
    assert "--gc-ttl 25h" in shlex.join(state_of(fleet, FIRST_ID).options)


def test_seal_says_once_that_gc_has_passed(
    stores: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet = Fleet(stores, tmp_path / "repository", **ACKED)
    fleet.parts(1)
    monkeypatch.setattr(tidb_safe_point, "fallback_safe_point", lambda *_: END_TS + 1)
    assert fleet.part(0).code == 2
    (error,) = fleet.seal().document["errors"]
    assert "GC has passed the end timestamp" in error["message"]
    with open_storage(parse_storage(str(fleet.storage))) as storage:
        assert not PartsFolder(storage, fleet.name).is_busy()


@pytest.mark.parametrize("is_offline", [False, True])
def test_late_store_with_a_newer_log_does_not_undo_finished_ranges(
    stores: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_offline: bool
) -> None:
    monkeypatch.setattr(Quorum, "is_dead", is_offline)
    fleet = Fleet(stores, tmp_path / "repository", **ACKED)
    fleet.parts(1, 0, 2)
    newer = [
        replace(each, last_term=each.last_term + 1)
        for each in state_of(fleet, STALE_ID).replica_statuses
    ]
    rewrite(fleet, STALE_ID, replica_statuses=tuple(newer))
    sealed(fleet)
    report = json.loads((fleet.folder / "report.json").read_text())
    assert len(report["parts"]) == (2 if is_offline else 3)


def test_final_range_keeps_the_recovery_point_of_the_snapshot_that_saved_it(
    stores: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def as_if_read_earlier(state: tuple[int, ...], *_: int) -> tuple[int, ...]:
        return as_final(state, 1, 2)

    monkeypatch.setattr(Quorum, "is_dead", False)
    monkeypatch.setattr("bkctl.backup.parts.part.as_final", as_if_read_earlier)
    fleet = Fleet(stores, tmp_path / "repository", **ACKED)
    fleet.parts(1, 0, 2)
    done = fleet.seal()
    assert (done.code, {each["through"] for each in done.document["covered"]}) == (0, {2})


def test_a_single_store_seals_its_own_round_of_selected_tables(tmp_path: Path) -> None:
    (store,) = unpack("tidb", tmp_path)
    common = "--db", store, "--filter", "shop.heap", "--json"
    in_round = bkctl("backup", "--part", "--storage", tmp_path / "round", *common)
    assert in_round.code == 0, in_round.stderr
    alone = bkctl("backup", "--storage", tmp_path / "alone", *common)
    assert figures(in_round.document) == figures(alone.document)


def test_a_start_time_continues_the_chain_and_an_exact_start_may_exit_with_8(
    tmp_path: Path,
) -> None:
    (store,) = unpack("tidb", tmp_path)
    storage, first, second = tmp_path / "chain", 471323383066525698, 471323395321495554

    def night(name: str, start: object, end_ts: int) -> tuple[Outcome, Outcome]:
        window = "--start-ts", start, "--end-ts", end_ts, "--name", name
        done = bkctl("backup", "--part", "--db", store, "--storage", storage, *window)
        assert done.code == 0, done.stderr
        return done, bkctl("seal", name, "--storage", storage, "--json")

    assert night("full", "-3000d", first)[1].document["start_ts"] == 0
    _, stray = night("stray", first + 1, second)
    assert (stray.code, "--part with --start-ts 0" in stray.stderr) == (8, True)
    done, next_ = night("next", format_ts(compose(physical_ms(first) + 5)), second)
    assert (next_.code, next_.document["base"]) == (0, "full")
    assert "starts at its end" in done.stderr


def test_selected_tables_are_backed_up_incrementally(tmp_path: Path) -> None:
    (store,) = unpack("tidb", tmp_path)
    chain = "--part", "--incremental", "--storage", tmp_path / "chain"
    # Between these moments, one table is dropped, and another is renamed into the second database.
    for end_ts in (471323383066525698, 471323395321495554):
        tables = "--filter", "shop.[hp]*", "--filter", "`Ünï-db`.*"
        common = "--db", store, *tables, "--end-ts", end_ts, "--json"
        done = bkctl("backup", *chain, *common, "--name", end_ts)
        sealed_ = bkctl("seal", end_ts, *chain[2:], "--json")
        assert (done.code, sealed_.code) == (0, 0), done.stderr + sealed_.stderr
    assert sealed_.document["base"]
    assert bkctl("backup", "--storage", tmp_path / "alone", *common).code == 0
    assert chain_shows(tmp_path / "chain") == chain_shows(tmp_path / "alone")


def test_a_store_that_has_joined_is_waited_for_beyond_the_timeout(
    stores: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage, slow_runs = tmp_path / "repository", []

    def die(*_: object) -> None:
        raise CancelledError(0)

    with monkeypatch.context() as patch:
        patch.setattr(run_round._Member, "run", die)
        assert part(stores[1], storage, "1h").code >= 128
    is_expected = run_round._Member._is_store_expected

    def finish_the_slow_store(member: run_round._Member) -> bool:
        if (expected := is_expected(member)) and not slow_runs:
            keys = "--start-key", ACKED["start_key"], "--end-key", ACKED["end_key"]
            arguments = "--db", stores[1], "--storage", storage, "--incremental", "--wait", "0s"
            slow_runs.append(process("backup", "--part", *arguments, *keys))
        return expected

    monkeypatch.setattr(run_round._Member, "_is_store_expected", finish_the_slow_store)
    done = part(stores[0], storage, "0s")
    assert done.code == 0, done.stderr
    assert len(slow_runs) == len(list(storage.glob("*/backupmeta"))) == 1


def test_a_late_store_abandons_its_new_round_once_the_missed_round_is_sealed(
    stores: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def die(*_: object) -> None:
        raise CancelledError(0)

    storage = tmp_path / "repository"
    for store in stores[:2]:
        with monkeypatch.context() as patch:
            patch.setattr(register.Joining, "joined", die)
            patch.setattr("bkctl.backup.parts.replica_selection.Waiting.for_change", die)
            assert part(store, storage, "1h").code >= 128
    assert part(stores[0], storage, "0s").code == 0
    (sealed_meta,) = storage.glob("*/backupmeta")
    hidden, run = sealed_meta.parent.rename(tmp_path / "missed"), run_round._Member.run

    def seal_the_missed_round_and_run(member: run_round._Member) -> run_round.RoundOutcome:
        hidden.rename(sealed_meta.parent)
        return run(member)

    monkeypatch.setattr(run_round._Member, "run", seal_the_missed_round_and_run)
    late = part(stores[2], storage, "0s")
    assert (late.code, "came too late" in late.stderr) == (0, True), late.stderr
    assert [path.parent for path in storage.glob("*/backup.lock")] == [sealed_meta.parent]
