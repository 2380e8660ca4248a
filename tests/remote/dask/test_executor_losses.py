"""Test the retry of lost jobs, and when a second store snapshot can replace the first."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from bkctl.errors import CancelledError, CorruptionError, SourceError
from bkctl.process.events import Listener
from bkctl.process.workers.pool import Again, Emitted, JobDone, JobLost, PoolEvent
from bkctl.raft.raft_apply.replica_status import Completeness, ReplicaStatus
from bkctl.raft.replica_choice import Choice, ReplicaCandidate
from bkctl.regions.plan import BackupRange
from bkctl.regions.region import Region, RegionEpoch
from bkctl.remote.dask.messages import Parcel, Refused
from bkctl.remote.dask.remote import RemoteSource, difference
from bkctl.repository.backupmeta.names import MAX_WRITER, backup_file_name
from bkctl.repository.catalog.entries.file_stats import parse_origin
from bkctl.source.dispatch.dispatcher import BackupRun, RangeQueue
from bkctl.source.results import RunResult
from bkctl.source.worker.messages import RangeDone, RangeStarted, ScanTask
from bkctl.store.datadir.store_ident import StoreIdent


class Losing:
    """A fake executor that loses one job per item in `losses`, after starting its first range."""

    busy = True
    free = 1

    def __init__(self, losses: list[Again]) -> None:
        self._losses = deque(losses)
        self._jobs: deque[Any] = deque()
        self.tried: list[list[int]] = []
        self.store_indexes: list[set[int]] = []

    def submit(self, job: Any) -> None:
        self.busy = True
        self._jobs.append(job)
        self.tried.append([number for number, _ in job.ranges])
        self.store_indexes.append({brange.store_index for _, brange in job.ranges})

    def cancel(self) -> None:
        raise AssertionError

    def wait(self, timeout: float | None = None) -> list[PoolEvent]:
        self.busy = len(self._jobs) > 1
        job = self._jobs.popleft()
        events: list[PoolEvent] = []
        if self._losses:
            number = job.ranges[0][0]
            events.append(Emitted(0, job, RangeStarted(number)))
            return [*events, JobLost(0, job, "gone", self._losses.popleft())]
        for number, _ in job.ranges:
            events += [
                Emitted(0, job, RangeStarted(number)),
                Emitted(0, job, RangeDone(number, ())),
            ]
        return [*events, JobDone(0, job)]

    def jobs_in(self, store_index: int) -> int:
        return 1

    def room_in(self, store_index: int) -> int:
        return 1 if not self._jobs else 0


def run(losses: list[Again], store_indexes: list[int]) -> tuple[RunResult, Losing]:
    epoch = RegionEpoch(1, 1)
    ranges = [
        BackupRange(
            Region(n, b"", b"", epoch),
            bytes([n]),
            bytes([n + 1]),
            is_raw=True,
            store_index=store_index,
        )
        for n, store_index in enumerate(store_indexes, 1)
    ]
    executor = Losing(losses)
    executor.busy = False
    given = cast(Any, executor)
    task = cast(ScanTask, None)
    shares = RangeQueue(ranges, given)
    return BackupRun(given, task, shares, Listener(), batch_size=8).run(), executor


def test_started_range_of_a_lost_machine_is_retried() -> None:
    result, executor = run([Again.ALL], [0, 0])
    assert (result.done, result.failures, result.has_losses) == (2, [], True)
    assert executor.tried[0] in executor.tried[1:]


def test_the_range_of_a_dead_worker_is_retried_once() -> None:
    result, _ = run([Again.UNBEGUN], [0])
    assert (result.done, result.failures) == (1, [])
    result, _ = run([Again.UNBEGUN] * 2, [0])
    assert (result.done, len(result.failures)) == (0, 1)
    assert "the worker process died: gone" in result.failures[0].message


def test_ranges_are_not_retried_when_no_worker_is_left() -> None:
    result, executor = run([Again.NOTHING, Again.NOTHING], [0, 0])
    assert (result.done, {failure.message for failure in result.failures}) == (0, {"gone"})
    assert len(executor.tried) == 2


def test_retries_are_limited() -> None:
    result, executor = run([Again.ALL] * 50, [0])
    assert (result.done, len(result.failures), len(executor.tried)) == (0, 1, 3)


def test_batch_has_ranges_of_a_single_store() -> None:
    result, executor = run([], [0, 0, 1, 1, 1, 2])
    assert result.done == 6
    assert all(len(store_indexes) == 1 for store_indexes in executor.store_indexes)


STANDING = ReplicaStatus(
    region_id=8,
    state="normal",
    role="voter",
    conf_ver=3,
    version=5,
    start_key=b"a",
    end_key=b"b",
    voters=(1, 2, 3),
    outgoing=(),
    applied=10,
    applied_to=12,
    commit=11,
    last_index=12,
    last_term=6,
    term=6,
    entries=2,
    size=100,
    completeness=Completeness.UNKNOWN,
    trouble="",
)
CHOICE = Choice(8, STANDING, ReplicaCandidate(0, STANDING), (0,), "", "")


def store_index(*replica_statuses: ReplicaStatus, **more: Any) -> RemoteSource:
    fields = {"ident": StoreIdent(7, 4), "has_log": True, "is_live": False, **more}
    return cast(RemoteSource, SimpleNamespace(replica_statuses=replica_statuses, **fields))


def test_second_snapshot_with_the_same_raft_state_is_accepted() -> None:
    other = replace(STANDING, region_id=9)
    # What it had applied itself, and of what it was told that others have it, may differ.
    own = replace(STANDING, applied=12, commit=12, entries=0, size=0)
    assert difference(store_index(own), store_index(STANDING, other), [CHOICE]) == ""


@pytest.mark.parametrize(
    "field", ["state", "version", "conf_ver", "last_term", "last_index", "applied_to", "trouble"]
)
def test_second_snapshot_with_another_raft_state_is_rejected(field: str) -> None:
    value = getattr(STANDING, field)
    moved: Any = value + 1 if isinstance(value, int) else "other"
    own = store_index(replace(STANDING, **{field: moved}))
    assert "region 8" in difference(own, store_index(STANDING), [CHOICE])
    live = store_index(replace(STANDING, **{field: moved}), is_live=True)
    assert "the store is running, and has changed" in difference(
        live, store_index(STANDING), [CHOICE]
    )


def test_snapshot_without_the_region_or_of_another_store_is_rejected() -> None:
    assert difference(store_index(), store_index(STANDING), [CHOICE])
    assert difference(
        store_index(STANDING, ident=StoreIdent(7, 5)), store_index(STANDING), [CHOICE]
    )
    assert difference(store_index(STANDING), store_index(STANDING, has_log=False), [CHOICE])


def test_file_names_differ_by_writer_and_follow_tikv_format() -> None:
    names = [backup_file_name(4, 8, 5, b"k", 1795520357123, "write", n) for n in (0, 1, MAX_WRITER)]
    assert len(set(names)) == 3
    for name in names:
        origin = parse_origin(name)
        assert origin is not None
        assert (origin.store_id, origin.region_id, origin.cf) == (4, 8, "write")


def test_parcel_repr_hides_the_content() -> None:
    parcel = Parcel({"key": "hidden"})
    assert parcel.open() == {"key": "hidden"}
    assert "hidden" not in repr(parcel)


def test_remote_errors_keep_their_class() -> None:
    class OwnError(CorruptionError):
        pass

    again = Refused.of(OwnError("bad")).as_error("store 4 on b: ")
    assert type(again) is CorruptionError
    assert str(again) == "store 4 on b: bad"
    assert type(Refused.of(SourceError("x")).as_error()) is SourceError
    assert Refused.of(CancelledError(2)).as_error().exit_code == 1
    assert Refused("Path", "x").as_error().exit_code == 1
