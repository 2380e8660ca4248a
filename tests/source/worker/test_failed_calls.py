"""Fail one random function call of a worker, which then goes on with its other ranges."""

from __future__ import annotations

import errno
import random
import shutil
import sys
from itertools import count, pairwise

import pytest

from bkctl.source.worker.main import JobRun
from bkctl.source.worker.txn_range import Ranges
from examples.tikv_store import TikvStore
from tests.support.backup_schedule import at, chain_shows, store_shows
from tests.support.console import bkctl
from tests.support.inline_execution import at_once
from tests.support.soak import rounds

__all__ = ["at_once"]

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

ROUNDS = rounds(8, 150)
KEYS = [b"k%04d" % number for number in range(400)]
COMMANDS = {
    "full": ("backup", "--end-ts", at(40)),
    "incremental": ("backup", "--incremental", "--end-ts", at(40)),
    "merge": ("merge",),
}


def write(store, minute, keys):
    with TikvStore(store) as tikv, tikv.batched():
        for number, key in enumerate(keys):
            tikv.must_prewrite_put(
                key, b"%d" % minute * (1 if number % 5 else 200), key, at(minute)
            )
            tikv.must_commit(key, at(minute), at(minute) + 1)


@pytest.fixture
def made(tmp_path):
    """Return a store, and a chain that lacks its updates and the deletes that GC has removed."""
    store, repository = tmp_path / "store", tmp_path / "made"
    with TikvStore(store) as tikv:
        bounds = enumerate(pairwise([b"", *KEYS[10::10], b""]), 1)
        tikv.set_regions([(number, *keys, 1) for number, keys in bounds])
    for minute, keys in ((1, KEYS), (11, KEYS[::3])):
        write(store, minute, keys)
        options = "--db", store, "--storage", repository, "--end-ts", at(minute + 5)
        assert bkctl("backup", "--incremental", *options).code == 0
    write(store, 21, KEYS[::4])
    with TikvStore(store) as tikv:
        for key in KEYS[::7]:
            tikv.must_prewrite_delete(key, key, at(25))
            tikv.must_commit(key, at(25), at(26))
            tikv.collect_garbage(key, at(30))
    return store, repository


class Fault:
    """Counts the calls of bkctl's functions while ranges are written, and fails one of them."""

    def __init__(self, monkeypatch):
        self.calls, self.failing, self.error, self.place = count(), -1, None, ""
        original = JobRun._write_range

        def write_range(*args):
            sys.setprofile(self._on_event)
            try:
                return original(*args)
            finally:
                sys.setprofile(None)

        monkeypatch.setattr(JobRun, "_write_range", write_range)

    def _on_event(self, frame, event, arg):
        module, name = frame.f_globals.get("__name__", ""), frame.f_code.co_name
        # An error in __exit__, __del__ or a generator expression's clean-up would not be realistic.
        is_own = module.startswith("bkctl.") and not name.startswith(("__", "<"))
        if event == "call" and is_own and next(self.calls) == self.failing:
            self.place = f"{module}.{name}"
            raise self.error


@pytest.mark.parametrize("kind", COMMANDS)
def test_a_backup_is_exact_after_any_failed_call(made, tmp_path, monkeypatch, kind):
    (store, chain), repository = made, tmp_path / "repository"
    expected = chain_shows(chain) if kind == "merge" else store_shows(store)
    command = (*COMMANDS[kind], *(() if kind == "merge" else ("--db", store)))
    fault, rng = Fault(monkeypatch), random.Random(kind)

    def run(*args):
        return bkctl(*args, "--storage", repository)

    def back_up():
        shutil.rmtree(repository, ignore_errors=True)
        shutil.copytree(chain, repository)
        fault.calls = count()
        return run(*command, "--name", "new")

    back_up()  # This fills the caches, which take additional calls.
    assert back_up().code == 0
    calls = next(fault.calls)
    for fault.failing in rng.sample(range(calls), ROUNDS):
        fault.error, fault.place = rng.choice([MemoryError(), OSError(errno.EMFILE, "")]), ""
        done = back_up()
        assert fault.place
        if done.code != 0:
            assert not (repository / "new/backupmeta").exists()
            done = run(*command, "--name", "new", "--resume")
        assert done.code == 0, (fault.place, done.stderr)
        assert chain_shows(repository, "new") == expected, fault.place
        checked = run("verify", "--level", "deep")
        assert checked.code == 0, (fault.place, checked.stderr)


def test_a_worker_reopens_its_store_after_a_lack_of_memory(made, tmp_path, monkeypatch):
    store, repository = made[0], tmp_path / "repository"
    original, used = Ranges.backup, []

    def failing(self, place, database, *args):
        used.append(database)
        if len(used) == 2:
            raise MemoryError
        return original(self, place, database, *args)

    monkeypatch.setattr(Ranges, "backup", failing)
    options = "--db", store, "--storage", repository, "--batch-size", 8
    assert bkctl(*COMMANDS["full"], *options).code == 3
    assert used[0] is used[1]
    assert used[1] not in used[2:]
    assert bkctl(*COMMANDS["full"], *options, "--resume").code == 0
    assert chain_shows(repository) == store_shows(store)
