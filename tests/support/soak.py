"""How much the tests go through of what is random, or made of many combinations.

`make check` takes enough of it to find a careless change in minutes, `make soak` all of it.
"""

from __future__ import annotations

import os
from typing import TypeVar

IS_SOAK = bool(os.environ.get("BKCTL_SOAK"))

_T = TypeVar("_T")


def rounds(usual: int, soak: int) -> int:
    """How many rounds to run."""
    return soak if IS_SOAK else usual


def some(*usual: _T, soak: tuple[_T, ...]) -> list[_T]:
    """The usual parameters of a test, and with them those that only a soak takes."""
    return [*usual, *soak] if IS_SOAK else list(usual)
