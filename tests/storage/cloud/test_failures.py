"""Test that on a failing network each storage call either completes correctly or raises an error.

A model tracks the possible contents of each object. A completed call leaves one possibility, and a
failed call leaves two. The stored content must be one of the possibilities.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest

from bkctl.errors import StorageError
from bkctl.storage.base import (
    AlreadyExistsError,
    ChangedError,
    NotFoundError,
    Storage,
    TransientError,
)
from bkctl.storage.metrics import Metrics
from bkctl.storage.retry import RetryPolicy, RetryStorage
from bkctl.storage.url import open_storage, parse_storage
from tests.storage.clouds import CLOUDS, Endpoints, url_of
from tests.storage.gcs_sessions import GcsSessions
from tests.storage.servers import Clock, Fault, FaultProxy, one_in
from tests.support.soak import rounds, some

pytestmark = [pytest.mark.thorough, pytest.mark.xdist_group("object-stores")]

QUICK = (Fault.STATUS_503, Fault.STATUS_429, Fault.CUT_REQUEST, Fault.CUT_ANSWER)
DAMAGE = (Fault.LOST_ANSWER, Fault.DAMAGED_REQUEST, Fault.DAMAGED_ANSWER)
NAMES = ("a/1", "a/2", "b/1", "c")
STEPS = rounds(30, 60)


def failure_of(call: Callable[[], None]) -> StorageError | None:
    try:
        call()
    except StorageError as e:
        return e
    return None


@dataclass(slots=True)
class Model:
    """The contents that each object may have after failed calls; None means that it is absent.

    `unfinished` are names for which parts of a file may wait. Azurite takes them for taken, which
    Azure itself does not.
    """

    random: random.Random
    files: Path
    is_azurite: bool
    contents: dict[str, set[bytes | None]] = field(
        default_factory=lambda: {name: {None} for name in NAMES}
    )
    outcomes: Counter[str] = field(default_factory=Counter)
    unfinished: set[str] = field(default_factory=set)

    def step(self, storage: Storage, large: int) -> None:
        """Make one storage call, and check its result against the model."""
        name = self.random.choice(NAMES)
        action = self.random.choice(
            (self.put, self.put, self.save, self.create, self.swap, self.remove)
        )
        size = self.random.choice((0, 1, 1000, 40_000, large))
        for act in (action, self.look, self.list_all):
            error = failure_of(partial(act, storage, name, self.random.randbytes(size)))
            self.outcomes["failed" if error else "completed"] += 1
            if error:
                assert not isinstance(error, TransientError)
                assert str(error).startswith(storage.url)
                assert "gave up after" in str(error)

    def changing(self, name: str, new: bytes | None, call: Callable[[], None]) -> None:
        before = self.contents[name]
        self.contents[name] = before | {new}
        call()
        self.contents[name] = {new}
        self.unfinished.discard(name)

    def put(self, storage: Storage, name: str, data: bytes) -> None:
        self.changing(name, data, lambda: storage.write(name, data))

    def save(self, storage: Storage, name: str, data: bytes) -> None:
        path = self.files / uuid4().hex
        path.write_bytes(data)
        if self.is_azurite:
            self.unfinished.add(name)
        self.changing(name, data, lambda: storage.save_file(name, path))
        assert not path.exists()

    def create(self, storage: Storage, name: str, data: bytes) -> None:
        known = self.contents[name]
        try:
            self.changing(name, data, lambda: storage.create(name, data))
        except AlreadyExistsError:
            assert known != {None} or name in self.unfinished
            self.contents[name] = known - {None} or {None}
        else:
            assert None in known or data in known

    def swap(self, storage: Storage, name: str, data: bytes) -> None:
        known = self.contents[name]
        old = next(iter(known - {None}), None) or b""
        new = None if len(data) == 1 else data
        try:
            self.changing(name, new, lambda: storage.exchange(name, old, new))
        except ChangedError:
            # Not what was expected, or stored damaged and removed.
            self.contents[name] = known | {None}
        else:
            assert old in known or new in known

    def remove(self, storage: Storage, name: str, data: bytes) -> None:
        del data
        self.changing(name, None, lambda: storage.delete(name))

    def look(self, storage: Storage, name: str, data: bytes) -> None:
        del data
        found: bytes | None
        try:
            found = storage.read(name)
        except NotFoundError:
            found = None
        assert found in self.contents[name]
        self.contents[name] = {found}
        if found:
            with storage.open(name) as reader:
                assert reader.read_at(0, 1 << 30) == found
            with storage.open_end(name, 1000) as reader:
                assert reader.read_at(0, 1 << 30) == found

    def list_all(self, storage: Storage, name: str, data: bytes) -> None:
        del name, data
        listed = {info.name: info.size for info in storage.list()}
        for known, contents in self.contents.items():
            sizes = {None if content is None else len(content) for content in contents}
            assert listed.get(known) in sizes


def run(
    kind: str,
    endpoint: str,
    tmp_path: Path,
    seed: int,
    share: int,
    steps: int,
    faults: tuple[Fault, ...],
    policy: RetryPolicy | None = None,
    *,
    has_sessions: bool = True,
    checks: bool = False,
    timeout: float = 1,
) -> tuple[FaultProxy, Model, Metrics]:
    sessions = GcsSessions() if kind == "gcs" and has_sessions else None
    metrics = Metrics()
    model = Model(random.Random(seed), tmp_path, kind == "azblob")
    # Both clients round it up to the least that their service takes.
    chunk = (256 << 10) if kind == "azblob" else 1
    large = (6 << 20) if kind == "s3" else (600 << 10)
    prefix = uuid4().hex
    with FaultProxy(endpoint, sessions=sessions, checks=checks).running() as proxy:
        url = url_of(kind, proxy.endpoint, prefix, f"&timeout={timeout}&chunk-size={chunk}")
        with open_storage(parse_storage(url), metrics) as storage:
            inner = getattr(storage, "_inner")._inner  # noqa: B009
            assert isinstance(inner, RetryStorage)
            clock = Clock()
            inner.clock, inner.sleep = clock, clock.sleep
            inner.policy = policy or inner.policy
            list(storage.list())
            proxy.plan = one_in(share, seed, faults)
            for _ in range(steps):
                model.step(storage, large)
            proxy.plan = lambda request: None
            for name in NAMES:
                model.look(storage, name, b"")
    return proxy, model, metrics


@pytest.mark.parametrize("kind", CLOUDS)
@pytest.mark.parametrize("seed", some(0, soak=(1, 2)))
def test_with_one_request_in_ten_failing_every_call_completes(
    endpoints: Endpoints, tmp_path: Path, kind: str, seed: int
) -> None:
    faults = QUICK * 3 + DAMAGE * 2
    proxy, model, metrics = run(kind, endpoints[kind], tmp_path, seed, 10, STEPS, faults)
    print(kind, dict(proxy.faults), dict(model.outcomes))
    assert model.outcomes["failed"] == 0
    assert proxy.faults.total() > STEPS // 3
    retries = sum(count.retries for count in metrics.snapshot())
    assert retries >= proxy.faults.total() * 0.8


@pytest.mark.parametrize("kind", some("gcs", soak=("s3", "azblob")))
@pytest.mark.parametrize("seed", some(0, soak=(1, 2)))
def test_with_most_requests_failing_calls_complete_or_raise(
    endpoints: Endpoints, tmp_path: Path, kind: str, seed: int
) -> None:
    hasty = RetryPolicy(deadline=1.0, start_deadline=1.0)
    faults = QUICK + DAMAGE
    # A call may end while what came damaged still stands there, on a service that checks nothing.
    proxy, model, _ = run(
        kind, endpoints[kind], tmp_path, seed, 2, STEPS, faults, hasty, checks=True
    )
    print(kind, dict(proxy.faults), dict(model.outcomes))
    assert model.outcomes["failed"] > STEPS // 6
    assert model.outcomes["completed"] > STEPS // 6


@pytest.mark.parametrize("kind", CLOUDS)
def test_stalled_requests_time_out_and_are_retried(
    endpoints: Endpoints, tmp_path: Path, kind: str
) -> None:
    proxy, model, _ = run(kind, endpoints[kind], tmp_path, 3, 12, 6, (Fault.STALL,), timeout=0.2)
    print(kind, dict(proxy.faults), dict(model.outcomes))
    assert model.outcomes["failed"] == 0
    assert proxy.faults[Fault.STALL] > 0


def test_an_upload_restarts_if_the_service_cannot_report_its_progress(
    endpoints: Endpoints, tmp_path: Path
) -> None:
    proxy, model, _ = run(
        "gcs", endpoints["gcs"], tmp_path, 5, 10, STEPS, QUICK + DAMAGE, has_sessions=False
    )
    print("gcs without sessions", dict(proxy.faults), dict(model.outcomes))
    assert model.outcomes["failed"] == 0
