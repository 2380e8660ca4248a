"""A wait for a thread sends heartbeats, and progress is a heartbeat too."""

import threading

from bkctl.process import heartbeat, progress
from bkctl.process.shared import Heartbeats
from bkctl.storage.base import map_concurrently


def test_a_wait_for_concurrent_calls_gives_both_signals(monkeypatch):
    alive, steps = threading.Event(), progress.steps()
    monkeypatch.setattr(heartbeat, "BEAT_SECONDS", 0)
    monkeypatch.setattr(heartbeat, "alive", alive.set)
    assert map_concurrently(alive.wait, [30]) == [True]
    assert progress.steps() > steps


def test_a_step_of_the_main_thread_is_a_heartbeat():
    shared = Heartbeats()
    shared.own()
    shared.step()
    map_concurrently(Heartbeats.step, [shared])
    assert shared.beats == 1


def test_the_wait_of_an_ignored_thread_is_no_progress(monkeypatch):
    monkeypatch.setattr(progress._thread, "is_ignored", True)
    with progress.waiting():
        assert not progress._waits
