"""Test that a subprocess answers requests, and that its parent survives and reports its death."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from bkctl.errors import CancelledError, CorruptionError
from bkctl.process.workers import helper
from bkctl.process.workers.helper import Helper, HelperDiedError
from tests.support.process.handlers import Handler


@pytest.fixture
def asked() -> Iterator[Helper]:
    made = Helper(Handler, "test")
    yield made
    made.close()


def pid_of(asked: Helper) -> int:
    (pid,) = asked.ask("pid")
    assert isinstance(pid, int)
    return pid


def is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def test_a_process_exits_if_a_thread_runs_out_of_memory(asked: Helper) -> None:
    with pytest.raises(HelperDiedError, match="there is not enough memory"):
        list(asked.ask("starve a thread"))


_WITH_SPARES = """
import multiprocessing, threading
from bkctl.process.workers.helper import Helper, spare_helpers
from tests.support.process.handlers import Handler

joined = threading.Thread()
joined.start()
joined.join()
with spare_helpers(2):
    spares = {each.pid for each in multiprocessing.active_children()}
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    (pid,) = Helper(Handler, "test").ask("pid")
left = {each.pid for each in multiprocessing.active_children()}
print(len(spares), pid in spares, left == {pid})
"""


def test_a_helper_takes_a_spare_process_and_the_unused_ones_end() -> None:
    root = Path(__file__).parents[2]
    printed = subprocess.check_output([sys.executable, "-c", _WITH_SPARES], cwd=root, text=True)
    assert printed == "2 True True\n"


def test_one_process_answers_all_requests(asked: Helper) -> None:
    pid = pid_of(asked)
    assert list(asked.ask(3)) == [0, 1, 2]
    assert list(asked.ask(0)) == []
    assert pid_of(asked) == pid != os.getpid()
    asked.close()
    assert not is_alive(pid)


def test_an_error_comes_after_the_answers_before_it(asked: Helper) -> None:
    pid = pid_of(asked)
    answers = asked.ask("damaged")
    assert next(answers) == 1
    with pytest.raises(CorruptionError, match="is damaged"):
        next(answers)
    assert pid_of(asked) == pid


def test_unread_answers_do_not_leak_into_the_next_request(
    asked: Helper,
) -> None:
    answers = asked.ask(1_000_000)
    assert next(answers) == 0
    del answers
    assert list(asked.ask(2)) == [0, 1]


@pytest.mark.parametrize(
    ("name", "is_crash"), [("SIGSEGV", True), ("SIGABRT", True), ("SIGKILL", False)]
)
def test_subprocess_death_raises_an_error_with_the_cause(
    asked: Helper, name: str, is_crash: bool
) -> None:
    with pytest.raises(HelperDiedError, match=f"killed by {name}") as caught:
        list(asked.ask(name))
    assert caught.value.is_crash == is_crash
    assert list(asked.ask(1)) == [0]  # by another process


def test_a_hung_subprocess_is_killed(asked: Helper, monkeypatch: pytest.MonkeyPatch) -> None:
    pid = pid_of(asked)
    monkeypatch.setattr(helper, "_POLL_SECONDS", 0.01)
    monkeypatch.setattr(helper, "SILENT_SECONDS", 0.1)
    with pytest.raises(HelperDiedError, match="did nothing"):
        list(asked.ask("hang"))
    assert not is_alive(pid)


def test_cancelling_stops_waiting_for_the_subprocess(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = Helper(Handler, "test", lambda: True)
    pid = pid_of(asked)
    monkeypatch.setattr(helper, "_POLL_SECONDS", 0.01)
    monkeypatch.setattr(helper, "STOPPING_SECONDS", 0.1)
    with pytest.raises(CancelledError):
        list(asked.ask("hang"))
    assert not is_alive(pid)


def test_sigterm_during_cancellation_is_not_a_failure() -> None:
    asked = Helper(Handler, "test", lambda: True)
    with pytest.raises(CancelledError):
        list(asked.ask("SIGTERM"))
