"""Generates simulation steps from a seed, runs them, and minimizes a failing sequence."""

from __future__ import annotations

import random
import tempfile
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.system.simulation import bit_rot, days, keeping, killed, nights
from tests.system.simulation import logged_steps as logged
from tests.system.simulation.answers import check_all
from tests.system.simulation.life import Life
from tests.system.simulation.logged import LoggedLife
from tests.system.simulation.site import WrongError

_Act = Callable[[Any, random.Random], None]
_AT_END = (bit_rot.prune_after_damage,) * 2


@dataclass(frozen=True, slots=True)
class Kind:
    """A type of simulation: its initial state, and its possible steps with their weights.

    `by_day` steps change the store, `by_night` steps back it up, and `between` steps maintain the
    repository. `evening` and `morning` steps surround each backup, each with its probability.
    """

    begin: Callable[[Path], Any]
    by_day: Mapping[_Act, int]
    by_night: Mapping[_Act, int]
    between: Mapping[_Act, int]
    evening: Mapping[_Act, float]
    morning: Mapping[_Act, float]

    @property
    def acts(self) -> dict[str, _Act]:
        every = (self.by_day, self.by_night, self.between, self.evening, self.morning, _AT_END)
        return {act.__name__: act for acts in every for act in acts}


WHOLE = Kind(
    Life,
    by_day={
        days.transaction: 40,
        days.lock: 2,
        days.collect: 10,
        days.import_rows: 8,
        days.drop_table: 4,
        days.create_tables: 1,
        days.hold_gc: 2,
        days.restart: 5,
        days.flush: 8,
        days.split: 4,
        days.merge_regions: 3,
        days.move: 2,
    },
    by_night={
        nights.nightly: 70,
        nights.nightly_by_name: 8,
        nights.with_safe_point: 5,
        nights.full: 4,
        nights.by_hand: 3,
        nights.of_a_table: 3,
        nights.cut_off: 5,
        nights.up_to_now: 5,
        nights.ahead: 2,
        nights.by_a_wrong_clock: 2,
        nights.after_power_loss: 3,
    },
    between={
        keeping.merge_chain: 4,
        keeping.copy_and_go_on: 2,
        keeping.prune: 6,
        keeping.delete: 2,
        keeping.pin: 1,
        nights.change_key: 1,
    },
    evening={
        days.night_falls: 1,
        days.collect: 0.5,
        days.end_locks: 0.9,
        days.write_now: 0.6,
    },
    morning={days.end_locks: 0.7, nights.resume: 0.7},
)
"""A store without a raft log, to which anything happens."""

LOGGED = Kind(
    LoggedLife,
    by_day={logged.write: 8, logged.collect_logged: 2, logged.lock_logged: 1},
    by_night={logged.running: 3, logged.dead: 2},
    between={keeping.merge_chain: 4, keeping.prune: 4, keeping.delete: 1},
    evening={logged.night_falls_logged: 1, logged.end_locks_logged: 0.8},
    morning={logged.start_again: 1, logged.end_locks_logged: 0.7, logged.resume_logged: 0.7},
)
"""One of three stores, whose raft logs are read."""


@dataclass(frozen=True, slots=True)
class Step:
    """One simulation step: the name of its function, and the seed for its random choices."""

    act: str
    seed: int


@dataclass(frozen=True, slots=True)
class Plan:
    """A type of simulation, and the sequence of steps to run."""

    kind: Kind
    steps: tuple[Step, ...]


KILLED = replace(WHOLE, by_night={**WHOLE.by_night, killed.killed: 30})
"""The same, but at times the night's process is killed."""

KINDS = {"whole": WHOLE, "logged": LOGGED, "killed": KILLED}


def draw(seed: int, count: int, kind: Kind | None = None) -> Plan:
    """Generate the steps for `count` nights. Without `kind`, every fifth seed uses Raft logs."""
    dice = random.Random(seed)
    kind = kind or (LOGGED if seed % 5 == 0 else WHOLE)
    steps: list[Step] = []

    def add(act: _Act) -> None:
        steps.append(Step(act.__name__, dice.getrandbits(32)))

    def choose(acts: Mapping[_Act, int]) -> None:
        add(dice.choices(list(acts), list(acts.values()))[0])

    def maybe(acts: Mapping[_Act, float]) -> None:
        for act, chance in acts.items():
            if dice.random() < chance:
                add(act)

    for _ in range(count):
        for _ in range(dice.randint(1, 7)):
            choose(kind.by_day)
        maybe(kind.evening)
        choose(kind.by_night)
        if dice.random() < 0.2:
            choose(kind.between)
        maybe(kind.morning)
    for act in _AT_END:
        add(act)
    return Plan(kind, tuple(steps))


@dataclass(frozen=True, slots=True)
class End:
    """A simulation's result: its first error if any, its log, and the number of backups tried."""

    wrong: WrongError | None
    told: tuple[str, ...]
    nights: int


def live(plan: Plan, known: Collection[str] = (), *, asks_late: bool = False) -> End:
    """Run a simulation's steps until the first error whose kind is not in `known`.

    See Site for `asks_late`.
    """
    with (
        tempfile.TemporaryDirectory(dir=_fast_folder(), ignore_cleanup_errors=True) as folder,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(tempfile, "tempdir", folder)
        life, acts_of = plan.kind.begin(Path(folder)), plan.kind.acts
        life.asks_late = asks_late
        acts = [partial(acts_of[step.act], life, random.Random(step.seed)) for step in plan.steps]
        try:
            for act in (*acts, partial(check_all, life)):
                try:
                    act()
                except WrongError as e:
                    if e.kind not in known:
                        return End(e, tuple(life.told), life.nights)
        finally:
            life.close()
        return End(None, tuple(life.told), life.nights)


def _fast_folder() -> Path | None:
    """Return /dev/shm if it exists, because thousands of backups are slow on a disk."""
    path = Path("/dev/shm")
    return path if path.is_dir() else None


def shrink(plan: Plan, wrong: str, known: Collection[str] = ()) -> End:
    """Minimize a failing simulation by removing steps while it still fails with the kind `wrong`.

    Backups are checked only at the end if that also reproduces the failure.
    """

    def still_fails(fewer: Plan, *, asks_late: bool) -> bool:
        end = live(fewer, known, asks_late=asks_late)
        return end.wrong is not None and end.wrong.kind == wrong

    asks_late = still_fails(plan, asks_late=True)
    size = len(plan.steps) // 2
    while size:
        at = 0
        while at < len(plan.steps):
            fewer = replace(plan, steps=plan.steps[:at] + plan.steps[at + size :])
            if still_fails(fewer, asks_late=asks_late):
                plan = fewer
            else:
                at += size
        size //= 2
    return live(plan, known, asks_late=asks_late)
