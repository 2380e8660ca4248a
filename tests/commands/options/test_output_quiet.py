"""--quiet: a run that goes well says nothing, any other says all."""

from __future__ import annotations

import pytest

from tests.support.console import bkctl


@pytest.fixture
def asked(sample_store, tmp_path):
    return (
        *("backup", "--db", sample_store.path, "--region-map", sample_store.region_map),
        *("--storage", tmp_path / "repo", "--jobs", 1),
    )


def test_a_backup_that_is_published_says_nothing(asked):
    done = bkctl(*asked, "--name", "a", "--start-ts", 5, "--quiet")
    assert (done.code, done.stdout, done.stderr) == (0, "", "")
    told = bkctl(*asked, "--name", "b", "--start-ts", 5)
    assert "has no base and cannot be restored alone" in told.stderr
    assert "published" in told.stdout


def test_one_that_fails_says_what_it_would_have_said(asked, tmp_path):
    bkctl(*asked, "--name", "a", "-q")
    loud, quiet = (bkctl(*asked, "--name", "a", *more) for more in ((), ("-q",)))
    assert quiet.code == loud.code == 2
    assert quiet.stderr == loud.stderr
    assert "a" in quiet.stderr


def test_an_answer_that_was_asked_for_is_given(asked, tmp_path):
    bkctl(*asked, "--name", "a", "-q")
    assert "a" in bkctl("list", "--storage", tmp_path / "repo", "-q").stdout
    document = bkctl("verify", "--storage", tmp_path / "repo", "-q", "--json").document
    assert document["status"] == "ok"


def test_damage_is_told(asked, tmp_path):
    bkctl(*asked, "--name", "a", "-q")
    next((tmp_path / "repo" / "a").rglob("*.sst")).write_bytes(b"")
    told = bkctl("verify", "--storage", tmp_path / "repo", "-q")
    assert told.code == 5
    assert " found (level " in told.stdout
