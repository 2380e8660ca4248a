"""Test that a store of a --part backup continues from new snapshots if disk space runs low."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.backup.parts import part
from bkctl.errors import LowSpaceError
from bkctl.regions.spans import span_of, subtract_spans
from bkctl.source.scan.retry.released_files import UnprotectedError, released_before
from tests.backup.parts.commands import Fleet
from tests.backup.parts.conftest import END_TS

pytestmark = pytest.mark.usefixtures("one_process")

LOW = "the volume is low on space"


@pytest.fixture
def fleet(stores: list[Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Fleet:
    """Return stores of which the first has all of its share left, and whose GC is held."""
    monkeypatch.setattr(part, "require_gc_held", lambda *_: None)
    fleet = Fleet(stores, tmp_path / "repository", end_ts=END_TS, end_key="75")
    fleet.parts(0, 1, 2)
    for each in fleet.folder.glob("*.sst"):
        each.unlink()
    return fleet


def release_files(monkeypatch: pytest.MonkeyPatch, saved: list[int]) -> list[int]:
    """End each scan after its number of `saved` ranges; return the scans' split factors."""
    real, counts, factors = part.run_plan, iter(saved), []

    def run_plan(setup, read, claimed, context):
        factors.append(setup.split_factor)
        if (count := next(counts, None)) is None:
            return real(setup, read, claimed, context)
        left = sorted(subtract_spans(read.ranges, claimed.spans(False)), key=span_of)
        assert len(left) > count
        skipped = {span_of(each) for each in left[count:]}
        ranges = tuple(each for each in read.plan.ranges if span_of(each) not in skipped)
        result = real(
            setup, replace(read, plan=replace(read.plan, ranges=ranges)), claimed, context
        )
        result.failures += released_before(left[count:], LowSpaceError(LOW)).failures
        return result

    monkeypatch.setattr(part, "run_plan", run_plan)
    return factors


@pytest.mark.thorough
def test_only_snapshots_without_progress_make_the_ranges_smaller(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    factors = release_files(monkeypatch, [1, 0])
    fleet.parts(0)
    assert factors == [0, 1, 4]
    fleet.parts(1, 2)
    done = fleet.seal()
    assert done.code == 0, done.stderr
    expected = fleet.together(0, 1, 2)
    for name in ("total_kvs", "total_bytes", "crc64xor"):
        assert done.document[name] == expected[name]


def test_a_store_that_makes_no_progress_gives_up(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    factors = release_files(monkeypatch, [0] * 9)
    done = fleet.part(0)
    assert (done.code, factors[-3:]) == (1, [4, 16, 64])
    assert f"{LOW}; this happened 4 times in a row" in done.stderr


def test_a_new_snapshot_needs_gc_to_be_held(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise UnprotectedError("nothing holds back GC")

    monkeypatch.setattr(part, "require_gc_held", refuse)
    factors = release_files(monkeypatch, [0])
    done = fleet.part(0)
    assert (done.code, factors) == (1, [0])
    assert f"{LOW}; nothing holds back GC" in done.stderr
