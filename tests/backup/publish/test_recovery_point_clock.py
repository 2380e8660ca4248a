"""Test that no commits are lost if the end timestamp is very recent or in the future."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from bkctl.codec.tso import compose
from bkctl.codec.varint import encode_uvarint
from examples.tikv_store import TikvStore
from tests.support.backup_schedule import chain_shows, store_shows
from tests.support.console import Outcome, bkctl, process

HOUR = 3600


class Clock:
    """A replacement for `time.time` that runs `ahead` seconds ahead of the real clock."""

    def __init__(self) -> None:
        self.ahead, self._real = 0.0, time.time

    def __call__(self) -> float:
        return self._real() + self.ahead

    def ts(self, seconds: float = 0) -> int:
        """Return the TSO that is `seconds` after this clock's current time."""
        return compose(int((self() + seconds) * 1000))


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(time, "time", made)
    monkeypatch.setattr(time, "time_ns", lambda: int(made() * 1e9))
    return made


BY_TIMESTAMPS = ("--gc-safe-point", 1)
"""Nothing was collected: timestamps tell what changed, and nothing is compared."""


@pytest.fixture
def store(tmp_path: Path, clock: Clock) -> Iterator[TikvStore]:
    """Provide a store that stays open during the test, like that of a running TiKV."""
    with TikvStore(tmp_path / "store") as made:
        made.set_regions([(2, b"", b"", 5)])
        put(made, b"first", clock.ts(-HOUR))
        yield made


def put(store: TikvStore, key: bytes, ts: int) -> None:
    """Commit a put without a lock, as a one-phase commit does."""
    store.write_record(key, ts, b"P" + encode_uvarint(ts - 1) + b"v\x01x")


def back_up(store: TikvStore, name: str, *given: object) -> Outcome:
    done = bkctl(
        "backup",
        "--db",
        store.path,
        "--region-map",
        "store",
        "--progress",
        "none",
        "--storage",
        store.path.with_name("repo"),
        "--name",
        name,
        *given,
    )
    assert done.code == 0, done.stderr
    return done


def shown(store: TikvStore, name: str) -> dict[bytes, bytes]:
    return chain_shows(store.path.with_name("repo"), name)


def test_in_flight_write_is_in_the_next_backup(store: TikvStore, clock: Clock) -> None:
    on_its_way = clock.ts(-40)
    back_up(store, "one", "--incremental", *BY_TIMESTAMPS)
    put(store, b"late", on_its_way)
    clock.ahead = 60
    back_up(store, "two", "--incremental", *BY_TIMESTAMPS)
    assert shown(store, "two") == store_shows(store.path)
    put(store, b"later", clock.ts(-50))
    clock.ahead = 120
    back_up(store, "three", "--incremental", *BY_TIMESTAMPS)
    assert shown(store, "three") == store_shows(store.path)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("kind", "how"), [((), ""), (("--incremental",), "merge"), (("--incremental",), "copy")]
)
def test_commit_before_a_future_end_ts_is_in_the_next_backup(
    store: TikvStore,
    clock: Clock,
    kind: tuple[str, ...],
    how: str,
) -> None:
    repository = store.path.with_name("repo")
    back_up(store, "one", "--end-ts", "-30m")
    assert "is in the future" in back_up(store, "two", "--end-ts", clock.ts(HOUR), *kind).stderr
    put(store, b"second", clock.ts(HOUR / 2))
    clock.ahead = 2 * HOUR
    if how == "merge":
        assert bkctl("merge", "two", "--storage", repository, "--name", "merged").code == 0
    if how == "copy":
        assert bkctl("copy", repository, repository.with_name("copied")).code == 0
        repository.rename(repository.with_name("before"))
        repository.with_name("copied").rename(repository)
    clock.ahead = 3 * HOUR
    back_up(store, "three", "--end-ts", "-5m", "--incremental", *BY_TIMESTAMPS)
    assert shown(store, "three") == store_shows(store.path)


def test_future_end_ts_of_a_running_store_exits_with_8(store: TikvStore, clock: Clock) -> None:
    """Only another process sees the store's lock."""
    backup = "backup", "--db", store.path, "--storage", "noop://", "--end-ts", clock.ts(HOUR)
    done = process(*backup)
    assert (done.returncode, "is in the future" in done.stderr) == (8, True), done.stderr
    store.close()
    assert bkctl(*backup).code == 0


@pytest.mark.thorough
def test_a_running_store_is_not_exported_as_of_the_future(
    store: TikvStore, clock: Clock, tmp_path: Path
) -> None:
    to = tmp_path / "exported"
    done = process("export", "--db", store.path, "--to", to, "--at", clock.ts(HOUR))
    assert (done.returncode, "is in the future, and TiKV" in done.stderr) == (2, True), done.stderr
    assert not to.exists()


def test_chain_recovers_from_a_clock_that_was_ahead(store: TikvStore, clock: Clock) -> None:
    """It was a day ahead, and so was the end of that backup; then it was set right."""
    clock.ahead = 24 * HOUR
    back_up(store, "ahead", "--incremental")
    clock.ahead = 0
    put(store, b"second", clock.ts(-300))
    back_up(store, "right", "--incremental", "--end-ts", "-1m", *BY_TIMESTAMPS)
    assert shown(store, "right") == store_shows(store.path)
    assert bkctl("prune", "--keep-last", 1, "--storage", store.path.with_name("repo")).code == 0
    assert shown(store, "right") == store_shows(store.path)
    clock.ahead = 48 * HOUR
    put(store, b"third", clock.ts(-300))
    back_up(store, "next", "--incremental", "--end-ts", "-1m", *BY_TIMESTAMPS)
    assert shown(store, "next") == store_shows(store.path)


def test_relative_start_ts_continues_from_the_previous_backup(
    store: TikvStore, clock: Clock
) -> None:
    back_up(store, "full", "--end-ts", "-24h")
    put(store, b"second", clock.ts(-600))
    clock.ahead = 1
    done = back_up(store, "night", "--start-ts", "-24h", "--end-ts", "-5m")
    assert "builds on full" in done.stdout
    assert shown(store, "night") == store_shows(store.path)
    target = store.path.with_name("restored")
    restored = bkctl("restore", "night", "--storage", store.path.with_name("repo"), "--to", target)
    assert restored.code == 0, restored.stderr
    assert store_shows(target) == store_shows(store.path)
