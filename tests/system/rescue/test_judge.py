"""Tests that the campaign notices each broken guarantee, and excuses only what is reported."""

from __future__ import annotations

import pytest

from tests.system.rescue.judge import Comparison
from tests.system.rescue.parity import differences
from tests.system.rescue.truth import Truth

TRUTH = Truth.of({b"a": b"1", b"b": b"2"}, [(b"b", b"old"), (b"c", b"deleted")], {})
FROM_B = [{"start_key": "62", "end_key": ""}]
BEFORE_B = [{"start_key": "", "end_key": "62"}]


@pytest.mark.parametrize(
    ("rows", "report", "exit_code", "violations"),
    [
        ({b"b": b"2"}, {}, 0, set()),
        ({b"b": b"2"}, {"uncertain": FROM_B}, 0, {"exit-0-partial"}),
        ({}, {"lost": FROM_B}, 8, set()),
        ({}, {"uncertain": FROM_B}, 8, set()),
        ({}, {"lost": BEFORE_B}, 8, {"missing-row"}),
        ({}, {"uncovered": FROM_B}, 0, {"exit-0-incomplete"}),
        ({b"b": b"old", b"c": b"deleted"}, {"uncertain": FROM_B}, 8, set()),
        ({b"b": b"old"}, {"lost": FROM_B}, 8, {"wrong-row"}),
        ({b"b": b"2", b"c": b"deleted"}, {"uncertain": BEFORE_B}, 8, {"wrong-row"}),
        ({b"b": b"1"}, {"uncertain": FROM_B}, 8, {"never-committed"}),
    ],
)
def test_a_difference_is_a_violation_unless_the_report_admits_it(
    rows: dict[bytes, bytes], report: dict[str, object], exit_code: int, violations: set[str]
) -> None:
    comparison = Comparison(TRUTH)
    comparison.add_equal(TRUTH.span(b"", b"b"))
    comparison.add_rows(rows.items())
    verdict = comparison.verdict(report, exit_code)
    assert set(verdict.violations) == violations
    assert verdict.saved == (1 if rows.get(b"b") == b"2" else 0.5)


def test_two_rescues_differ_if_they_save_or_doubt_other_rows() -> None:
    def rows(saved: dict[bytes, bytes], **report: object) -> dict[str, str]:
        comparison = Comparison(TRUTH)
        comparison.add_rows(saved.items())
        return comparison.verdict(report, 8).rows

    local = rows({b"a": b"1"}, lost=FROM_B)
    assert not differences(local, rows({b"a": b"1"}, lost=[{"start_key": "6100", "end_key": ""}]))
    assert set(differences(local, rows({b"b": b"2"}, lost=BEFORE_B))) == {"saved", "lost"}
    assert set(differences(local, rows({b"a": b"1"}, uncertain=FROM_B))) == {"lost", "uncertain"}
    assert set(differences(local, {})) == set(local)
