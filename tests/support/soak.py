"""Choose how many random rounds and parameter combinations the tests run.

`make check` runs enough to find a careless change in minutes, and `make soak` runs all of them.
"""

from __future__ import annotations

import os

IS_SOAK = bool(os.environ.get("BKCTL_SOAK"))


def rounds(usual: int, soak: int) -> int:
    """Return the number of rounds to run: `soak` in `make soak`, and otherwise `usual`."""
    return soak if IS_SOAK else usual


def some[T](*usual: T, soak: tuple[T, ...]) -> list[T]:
    """Return a test's usual parameters, followed in `make soak` by those in `soak`."""
    return [*usual, *soak] if IS_SOAK else list(usual)
