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
    """Takes a generated store's backups of a week, when first asked for; nobody may change them.

    The first one has the first days together.
    """

    @cache
    def take(name: str) -> Chain:
        repository = tmp_path_factory.mktemp("week") / "repo"
        return repository, generated_chain(name, repository, cuts=CUTS)

    return take


@pytest.fixture
def week(taken_week: Callable[[str], Chain], tmp_path: Path) -> Callable[..., list[str]]:
    """Puts the first backups of a generated store's week into `repo`; gives their names."""

    def put(name: str, count: int = len(CUTS) - 1) -> list[str]:
        taken, names = taken_week(name)
        for each in names[:count]:
            shutil.copytree(taken / each, tmp_path / "repo" / each)
        return names[:count]

    return put
