"""Test --quiet and --warnings-only, which hide the messages of a successful command."""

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


@pytest.mark.thorough
def test_warnings_only_prints_and_counts_only_what_needs_a_person(asked, tmp_path):
    metrics = tmp_path / "bkctl.prom"
    scheduled = *asked, "--warnings-only", "--metrics-file", metrics
    warned = bkctl(*scheduled, "--name", "a", "--start-ts", 5, "--quiet")
    assert (warned.code, warned.stdout) == (0, "")
    (line,) = warned.stderr.splitlines()
    assert line.startswith("bkctl: warning: no complete backup of this data ends at --start-ts 5")
    assert "bkctl_backup_last_run_warnings 1.0\n" in metrics.read_text()

    healthy = bkctl(*scheduled, "--name", "b", "--jobs", 999)
    assert (healthy.code, healthy.stdout, healthy.stderr) == (0, "", "")
    verified = bkctl("verify", "b", "--storage", tmp_path / "repo", *scheduled[-3:])
    assert (verified.code, verified.stdout, verified.stderr) == (0, "", "")
    assert "bkctl_backup_last_run_warnings 0.0\n" in metrics.read_text()
    assert "bkctl_verify_last_run_warnings 0.0\n" in metrics.read_text()


def test_warnings_only_prints_all_messages_of_a_failed_command(asked):
    bkctl(*asked, "--name", "a", "-q")
    failed = bkctl(*asked, "--name", "a", "--jobs", 999, "--warnings-only")
    assert failed.code == 2
    assert "already exists" in failed.stderr
    assert "--jobs 999 is lowered" in failed.stderr
