"""Test that a backup of several stores opens again only the stores that it must."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace
from rocksdict import Options, Rdict

from bkctl.backup import pipeline
from bkctl.codec.memcomparable import encode
from bkctl.mvcc.format.keys import versioned_key
from bkctl.raft.raft_apply.replayer import RaftReplayer
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.remote.dask.remote import RemoteSource
from bkctl.source import locks as lock_retry
from bkctl.source import stores as opening
from bkctl.source.results import RangeFailure
from bkctl.source.scan.retry import new_snapshots
from bkctl.source.scan.retry.some_stores import renumbered
from tests.cluster import commands
from tests.cluster.stores import FAMILIES
from tests.support.console import Outcome, bkctl
from tests.support.remote.commands import run
from tests.support.source import replicated_stores
from tests.support.source.replicated_stores import END_TS, ROWS, make_stores
from tests.support.ssh_hosts import SshHosts
from tests.tidb.stores import pairs_of

pytestmark = pytest.mark.thorough

LOCK_KEY = b"z" + encode(b"new")
LOCKED = {("lock", LOCK_KEY): b"P\x06new\x1e\x01v\x01x"}


class Stores:
    """Three running stores with a lock, and the IDs of those that were opened, in order."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack, is_remote: bool) -> None:
        self.folder, self.paths = folder, make_stores(folder, LOCKED, LOCKED, LOCKED)
        self.hosts = stack.enter_context(SshHosts(folder / "home")) if is_remote else None
        self.opened: list[int] = []
        self.ids: dict[object, int] = {}
        options = Options(raw_mode=True)
        families = dict.fromkeys(FAMILIES, options)
        self.dbs = [Rdict(str(path / "db"), options, families) for path in self.paths]
        for db in self.dbs:
            stack.callback(db.close)
        # Dropping one of these would flush its column family.
        self.families = [{name: db.get_column_family(name) for name in FAMILIES} for db in self.dbs]
        stack.callback(self.families.clear)

    def commit(self) -> None:
        for families in self.families:
            families["write"][versioned_key(b"new", 31)] = b"P\x1ev\x01x"
            del families["lock"][LOCK_KEY]

    def backup(self, *more: object) -> Outcome:
        command = ("backup", "--storage", self.folder / "r", "--name", "b", "--jobs", 1, *more)
        if self.hosts is None:
            return bkctl(*command, "--end-ts", END_TS, "--db", self.folder / "stores" / "*")
        self.hosts.add(self.paths)
        return run(self.hosts, *command, "--end-ts", END_TS)


@pytest.fixture(params=["local", "topology"])
def stores(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Stores]:
    with contextlib.ExitStack() as stack:
        stores = Stores(tmp_path, stack, request.param == "topology")
        kind = RaftReplayer if stores.hosts is None else RemoteSource
        read = kind.read

        def counted(self: Any) -> Any:
            found = read(self)
            if self not in stores.ids:
                stores.ids[self] = found[0].store_id
                stores.opened.append(found[0].store_id)
            return found

        monkeypatch.setattr(kind, "read", counted)
        yield stores


def test_only_a_troubled_store_and_that_of_a_locked_range_are_opened_again(
    stores: Stores, monkeypatch: pytest.MonkeyPatch
) -> None:
    kind = RaftReplayer if stores.hosts is None else RemoteSource
    apply = kind.apply

    def troubled_at_first(self: Any, decided: Any = None) -> Any:
        statuses = apply(self, decided)
        if stores.ids[self] == 3 and stores.opened.count(3) == 1:
            return tuple(replace(each, trouble="an entry is missing") for each in statuses)
        return statuses

    def pause_for(*_: object) -> None:
        pauses.append(len(stores.opened))
        for families in stores.families:
            families["default"][b"zother"] = b"v"
        if len(pauses) == 3:
            stores.commit()

    pauses: list[int] = []
    monkeypatch.setattr(kind, "apply", troubled_at_first)
    monkeypatch.setattr(lock_retry, "pause_for", pause_for)
    # A process does not see its own lock on a file.
    for module in ("snapshot.snapshot", "datadir.store_tail"):
        monkeypatch.setattr(f"bkctl.store.{module}.is_open", lambda path: True)
    done = stores.backup("--wait-locks", "10m", "--no-resolve-locks")
    assert done.code == 0, done.stderr
    assert (sorted(stores.opened[:3]), stores.opened[3], pauses) == ([1, 2, 3], 3, [4, 4, 4])
    assert len(stores.opened) == 5
    assert dict(pairs_of(stores.folder / "r", "b")) == ROWS | {b"new": b"x"}
    report = json.loads((stores.folder / "r/b/report.json").read_bytes())
    assert not report.get("minority")


def stop_during_backup(monkeypatch):
    """Stop the stores after their first snapshots. Return a list whose last item is their state."""

    def stopping(*arguments):
        monkeypatch.setattr(pipeline, "run_plan", run_plan)
        states.append("stopped")
        return run_plan(*arguments)

    states, run_plan = ["running"], pipeline.run_plan
    monkeypatch.setattr(pipeline, "run_plan", stopping)
    for name in ("snapshot.snapshot", "datadir.store_tail"):
        monkeypatch.setattr(f"bkctl.store.{name}.is_open", lambda path: states[-1] == "running")
    return states


@pytest.mark.parametrize("stores", ["local"], indirect=True)
def test_a_commit_after_a_restart_is_in_the_next_incremental_backup(stores, monkeypatch):
    states = stop_during_backup(monkeypatch)
    done = stores.backup()
    assert done.code == 0, done.stderr
    assert dict(pairs_of(stores.folder / "r", "b")) == ROWS
    states.append("running")
    stores.commit()
    where = "--db", stores.folder / "stores/*", "--storage", stores.folder / "r"
    done = bkctl("backup", *where, "--name", "c", "--incremental", "--end-ts", END_TS + 1)
    assert done.code == 0, done.stderr
    assert pairs_of(stores.folder / "r", "c") == [(b"new", b"x")]


@pytest.fixture
def one_of_two_regions(monkeypatch):
    def region_of(*peers):
        return commands.Region(2, b"", encode(b"p"), 1, 1, peers)

    monkeypatch.setattr(replicated_stores, "region_of", region_of)


@pytest.mark.parametrize("stores", ["local"], indirect=True)
def test_the_time_of_wait_locks_also_applies_while_the_stores_restart(
    one_of_two_regions, stores, monkeypatch
):
    def pause_for(*_):
        stores.commit()
        states.append("running")

    states = stop_during_backup(monkeypatch)
    monkeypatch.setattr(lock_retry, "pause_for", pause_for)
    # The files cannot decide this lock, because these stores lack the Region of its primary key.
    for families in stores.families:
        families["lock"][LOCK_KEY] = b"P\x06zzz\x1e\x01v\x01x"
    done = stores.backup("--wait-locks", "10m", "--end-key", b"p".hex())
    assert done.code == 0, done.stderr
    assert dict(pairs_of(stores.folder / "r", "b")) == ROWS | {b"new": b"x"}


@pytest.mark.parametrize("stores", ["local"], indirect=True)
@pytest.mark.parametrize("from_the_start", [False, True])
def test_a_retry_reads_a_region_without_a_quorum_only_if_the_report_lists_it(
    stores: Stores, monkeypatch: pytest.MonkeyPatch, from_the_start: bool
) -> None:
    plan_reads = new_snapshots.plan_reads

    def without_quorum(*arguments: Any) -> Any:
        read = plan_reads(*arguments)
        return replace(read, minority=tuple(each.region.id for each in read.plan.ranges))

    for module in (new_snapshots, opening) if from_the_start else (new_snapshots,):
        monkeypatch.setattr(module, "plan_reads", without_quorum)
    monkeypatch.setattr(lock_retry, "pause_for", lambda *_: stores.commit())
    for name in ("snapshot.snapshot", "datadir.store_tail"):
        monkeypatch.setattr(f"bkctl.store.{name}.is_open", lambda path: True)
    done = stores.backup("--wait-locks", "10m", "--no-resolve-locks", "--allow-minority")
    assert done.code != 0
    assert (done.code == 7) == from_the_start, done.stderr
    assert (stores.folder / "r/b/backupmeta").exists() == from_the_start
    assert ("lost its quorum during the backup" in done.stderr) != from_the_start


def test_a_failure_in_a_retry_names_its_store_as_the_first_snapshots_do() -> None:
    def opened(*store_ids: int) -> Any:
        return SimpleNamespace(sources=[SimpleNamespace(ident=each) for each in store_ids])

    brange = BackupRange(Region(2, b"", b"", RegionEpoch(1, 1)), b"", b"", is_raw=False)
    failures = [
        RangeFailure(replace(brange, store_index=store_index), "corruption", "")
        for store_index in (1, 0)
    ]
    found = renumbered(failures, opened(5, 6), opened(4, 5, 6))
    assert [each.backup_range.store_index for each in found] == [2, 1]


@pytest.mark.parametrize("stores", ["local"], indirect=True)
def test_a_part_opens_its_store_again_only_when_the_lock_has_gone(
    stores: Stores, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pause_for(*_: object) -> None:
        pauses.append(len(stores.opened))
        stores.families[0]["default"][b"zother"] = b"v"
        if len(pauses) == 3:
            stores.commit()

    pauses: list[int] = []
    monkeypatch.setattr(lock_retry, "pause_for", pause_for)
    part = ("backup", "--part", "--storage", stores.folder / "r", "--end-ts", END_TS, "--jobs", 1)
    done = bkctl(*part, "--db", stores.paths[0], "--allow-minority", "--wait-locks", "10m")
    assert (done.code, pauses, stores.opened) == (0, [1, 1, 1], [1, 1]), done.stderr
