"""Shared fixtures for the restore tests."""

from __future__ import annotations

import pytest

from tests.restore.into_cluster import Archive, make_archive
from tests.support.inline_execution import at_once, inline

__all__ = ["at_once"]


@pytest.fixture(scope="session")
def archive(tmp_path_factory: pytest.TempPathFactory) -> Archive:
    """A chain of two backups of a sample store, not to be changed."""
    with inline():
        return make_archive(tmp_path_factory.mktemp("archive"))
