"""A table is read from a log only with a proof that the log's task observed it."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.codec.tso import compose
from tests.support.pitr.scenes import BASE_TS, FULL, PLAIN, Scene, entry

UNPROVEN = "may lack writes to table `shop`.`plain`, because the log has no write to this table"


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    return Scene(tmp_path, is_filtered=True)


def test_an_idle_log_proves_nothing(scene):
    assert UNPROVEN in scene.gaps()


def test_the_time_of_the_base_backup_needs_no_proof(scene):
    assert scene.gaps(BASE_TS) == ""


@pytest.mark.parametrize("ts", [8, 20, 90])
def test_a_row_at_any_time_proves_only_its_table(scene, ts):
    scene.write(PLAIN, 1, ts)
    gaps = scene.gaps(50)
    assert ("`plain`" in gaps, "`bare`" in gaps) == (False, True)


def test_a_row_does_not_prove_its_index(scene):
    scene.write(FULL, 1, 20)
    assert "index `k` of table `shop`.`full` is not observed" in scene.gaps()


@pytest.mark.parametrize("ts", [8, 20, compose(7 * 24 * 3_600_000)])
def test_an_index_entry_of_any_table_at_any_time_proves_all_tables(scene, ts, monkeypatch):
    monkeypatch.setattr("tests.support.pitr.scenes.END_TS", max(100, ts))
    scene.log.put(entry(999, 1), b"0", ts - 1, ts)
    assert scene.gaps(50) == ""


def test_an_older_index_entry_does_not_outweigh_a_sign_of_a_filter(scene):
    scene.log.put(entry(999, 1), b"0", 7, 8)
    scene.log.flush()
    scene.write(FULL, 3, 20)
    assert "`plain`, because the log backup task has a --filter" in scene.gaps()


@pytest.mark.parametrize("has_changed", [False, True])
def test_a_later_backup_proves_the_tables_that_equal_it(scene, has_changed):
    rows = {1: 2, 2: 2}
    scene.backup("later", 90, {FULL: rows, PLAIN: rows | ({3: 40} if has_changed else {})})
    gaps = scene.gaps(50)
    assert ("`plain`" in gaps, len(gaps.splitlines())) == (has_changed, has_changed)
