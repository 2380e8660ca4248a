"""A clock for tests that wait for locks."""

from __future__ import annotations


class Time:
    """A fake clock that advances in `pause`, and then runs the actions in `due` up to that time."""

    def __init__(self) -> None:
        self.now = 0.0
        self.due: list[tuple[float, object]] = []

    def clock(self) -> float:
        return self.now

    def pause(self, seconds: float) -> None:
        self.now += seconds
        while self.due and self.due[0][0] <= self.now:
            action = self.due.pop(0)[1]
            assert callable(action)
            action()
