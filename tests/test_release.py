from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.release import Check, run_checks


@pytest.fixture
def results(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("source").mkdir()
    return lambda *checks: [row[2:] for row in run_checks(checks, Path("source"), Path("work"))]


def test_a_passed_check_is_repeated_only_after_a_change(results):
    checks = Check("a", "printf a >>ran"), Check("b", "printf b >>ran; test -e fixed")
    assert results(*checks) == [("passed", ""), ("failed", "See work/b.log.")]
    Path("fixed").touch()
    assert results(*checks) == [("passed", "")] * 2
    Path("source/new.py").touch()
    results(*checks)
    assert Path("ran").read_text() == "abbab"


def test_an_unfinished_check_keeps_its_progress_until_a_change(results):
    check = Check("a", 'printf x >>"$PROGRESS/steps"; test "$(cat "$PROGRESS/steps")" = xx')
    assert results(check)[0][0] == "failed"
    Path("source/new.py").touch()
    assert [results(check)[0][0] for _ in range(2)] == ["failed", "passed"]


def test_a_change_during_the_run_outdates_the_results(results):
    found = results(Check("a", "true"), Check("b", "touch source/new.py"))
    assert [result for result, _ in found] == ["outdated"] * 2


def test_skipped_checks_and_tests_are_named(results):
    found = results(Check("a", "false", ("ABSENT_INPUT",)), Check("b", "echo 'Not run: 2 tests.'"))
    assert found == [("skipped", "Set ABSENT_INPUT."), ("passed", "Not run: 2 tests.")]


def test_a_check_that_needs_all_its_tests_fails_without_one(results):
    check = Check("a", "echo 'Not run: 2 tests.'", skips_tests=False)
    assert results(check) == [("failed", "Not run: 2 tests.")]


@pytest.mark.usefixtures("results")
def test_a_check_keeps_the_duration_of_its_last_run(monkeypatch):
    monkeypatch.setattr("tests.release.time", SimpleNamespace(monotonic=count(0, 75).__next__))
    checks = Check("a", "true"), Check("b", "false"), Check("c", "true", ("ABSENT_INPUT",))
    for _ in range(2):
        rows = run_checks(checks, Path("source"), Path("work"))
        assert [row[1] for row in rows] == ["0:01:15", "0:01:15", ""]
