"""Test that a backup of an older copy of a store does not supersede a backup with newer data."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import pytest

from bkctl.codec.tso import compose
from examples.tikv_store import TikvStore
from tests.support.backup.store_writes import put
from tests.support.console import bkctl


@pytest.mark.parametrize("window", [("--end-ts", "-4m"), ("--end-ts", "-4m", "--full-every", "1s")])
def test_backup_of_an_older_copy_does_not_become_latest(
    tmp_path: Path, window: tuple[str, ...]
) -> None:
    own, copy, at = tmp_path / "own", tmp_path / "copy", ("--storage", tmp_path / "repo")
    with TikvStore(own) as store:
        store.set_regions([(2, b"", b"", 3)])
        put(store, range(20), 7200)
    shutil.copytree(own, copy, copy_function=shutil.copyfile)
    with TikvStore(own) as store:
        put(store, range(20, 40), 900)
    taken = bkctl("backup", "--db", own, *at, "--incremental", "--end-ts", "-5m", "--name", "own")
    assert taken.code == 0, taken.stderr
    older = bkctl("backup", "--db", copy, *at, "--incremental", *window, "--json")
    assert older.code == 0, older.stderr
    assert "has fewer writes than when the newest backup was taken" in older.stderr
    assert older.document["complete_through"] < compose(int((time.time() - 7200) * 1000))
    assert len(bkctl("scan", *at, "--json").document["pairs"]) == 40
    assert bkctl("prune", *at, "--keep-last", 1).code == 0
    assert len(bkctl("scan", *at, "--json").document["pairs"]) == 40
