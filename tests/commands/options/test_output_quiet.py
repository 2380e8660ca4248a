"""Test --quiet: a successful command prints nothing, and a failed one prints all messages."""

from __future__ import annotations

import pytest

from tests.support.console import bkctl


@pytest.fixture
def asked(sample_store, tmp_path):
    return (
        *("backup", "--db", sample_store.path, "--region-map", sample_store.region_map),
        *("--storage", tmp_path / "repo", "--jobs", 1),
    )


def test_a_successful_quiet_backup_prints_nothing(asked):
    done = bkctl(*asked, "--name", "a", "--start-ts", 5, "--quiet")
    assert (done.code, done.stdout, done.stderr) == (0, "", "")
    told = bkctl(*asked, "--name", "b", "--start-ts", 5)
    assert "has no base and cannot be restored alone" in told.stderr
    assert "published" in told.stdout


def test_a_failed_quiet_backup_prints_all_messages(asked, tmp_path):
    bkctl(*asked, "--name", "a", "-q")
    loud, quiet = (bkctl(*asked, "--name", "a", *more) for more in ((), ("-q",)))
    assert quiet.code == loud.code == 2
    assert quiet.stderr == loud.stderr
    assert "a" in quiet.stderr


def test_quiet_does_not_suppress_query_results(asked, tmp_path):
    bkctl(*asked, "--name", "a", "-q")
    assert "a" in bkctl("list", "--storage", tmp_path / "repo", "-q").stdout
    document = bkctl("verify", "--storage", tmp_path / "repo", "-q", "--json").document
    assert document["status"] == "ok"


def test_corruption_is_reported(asked, tmp_path):
    bkctl(*asked, "--name", "a", "-q")
    next((tmp_path / "repo" / "a").rglob("*.sst")).write_bytes(b"")
    told = bkctl("verify", "--storage", tmp_path / "repo", "-q")
    assert told.code == 5
    assert " found (level " in told.stdout
