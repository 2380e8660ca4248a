"""Fixtures with backup chains of the generated stores, each created once for all merge tests."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

from tests.maintain.merge.chains import WEEK, generated_chain

CUTS = [0, *WEEK[4:]]
Chain = tuple[Path, list[str]]


@pytest.fixture(scope="session")
def taken_week(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Chain]:
    """Return a function that takes a week's backups of a generated store, once per store.

    The function returns the repository, which tests must not change, and the backups' names. The
    first backup covers several days.
    """

    @cache
    def take(name: str) -> Chain:
        repository = tmp_path_factory.mktemp("week") / "repo"
        return repository, generated_chain(name, repository, cuts=CUTS)

    return take


@pytest.fixture
def week(taken_week: Callable[[str], Chain], tmp_path: Path) -> Callable[..., list[str]]:
    """Return a function that copies a generated store's first `count` backups into `repo`.

    The function returns the names of those backups.
    """

    def put(name: str, count: int = len(CUTS) - 1) -> list[str]:
        taken, names = taken_week(name)
        for each in names[:count]:
            shutil.copytree(taken / each, tmp_path / "repo" / each)
        return names[:count]

    return put
