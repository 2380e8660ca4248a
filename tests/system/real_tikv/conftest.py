"""Fixtures with the stores of real clusters, each unpacked once."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from tests.support.inline_execution import at_once
from tests.support.real_stores import unpack

__all__ = ["at_once"]

Unpacked = Callable[[str], list[Path]]


@pytest.fixture(scope="session")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Unpacked:
    """Gives the data directories of a real cluster, in order; they are not to be changed."""
    return cache(lambda name: unpack(name, tmp_path_factory.mktemp(name)))
