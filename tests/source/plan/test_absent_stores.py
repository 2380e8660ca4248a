"""Test the warnings of a scheduled backup about stores that are missing, stopped or corrupt."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.source.plan.absent_stores import describe_stopped_stores
from tests.source.plan.test_assignment import END_TS, KEYS, corrupt, make_stores
from tests.support.console import bkctl

pytestmark = pytest.mark.usefixtures("one_process")


def test_a_store_is_stopped_only_next_to_running_ones() -> None:
    assert not describe_stopped_stores({1: False, 2: False})
    assert not describe_stopped_stores({1: True, 2: True})
    (warning,) = describe_stopped_stores({1: True, 2: False})
    assert "not running on store 2" in warning


@pytest.mark.thorough
def test_a_scheduled_backup_names_a_missing_store_and_a_corrupt_one(tmp_path: Path) -> None:
    stores = make_stores(tmp_path)

    def night(name: str, *paths: Path) -> str:
        options = "--storage", tmp_path / "repo", "--name", name, "--end-ts", END_TS
        done = bkctl("backup", "--db", *paths, *options, "--warnings-only")
        assert (done.code, done.stdout) == (0, ""), done.stderr
        return done.stderr

    assert night("healthy", *stores) == ""
    assert night("missing", *stores[:2]).count("warning: store 3 was not read") == 1
    for number, store in enumerate(stores):
        corrupt(store, "write", KEYS[3 + number])
    assert "checksum" in night("corrupt", *stores)
