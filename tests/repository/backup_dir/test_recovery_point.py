"""Recovery points of key ranges, compared with a model that tracks each key separately."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backup_dir.recovery_point import NOT_COMPLETE, RecoveryPoints
from bkctl.repository.backupmeta.covered_keys import CoveredKeys

CELLS = [KeyRange(*bounds) for bounds in pairwise((b"", b"b", b"c", b"cc", b"d", b"x", b""))]
KEYS = [b"a", b"b", b"c", b"cc", b"dd", b"y"]
"""One key of each cell."""
TIMES = [0, 10, 20, 30, 40]

covers = st.one_of(
    st.none(),
    st.builds(
        lambda manner, start_ts, through: (
            0 if manner == "full" else start_ts,
            through,
            manner == "compared",
        ),
        st.sampled_from(["full", "since", "compared"]),
        st.sampled_from(TIMES[1:]),
        st.sampled_from([None, *TIMES]),
    ),
)
"""How a backup covered a cell: (start, through, whether it was compared), or not at all."""
backups = st.lists(covers, min_size=len(CELLS), max_size=len(CELLS))


def covered_by(backup: list[tuple[int, int | None, bool] | None]) -> list[CoveredKeys]:
    return [
        CoveredKeys(keys, how[0], how[1], is_compared=how[2])
        for keys, how in zip(CELLS, backup, strict=True)
        if how is not None
    ]


def after(before: int, how: tuple[int, int | None, bool] | None) -> int:
    """Return a key's recovery point after one more backup, given the recovery point `before`.

    `how` is the backup's (start_ts, recovery point, is_compared) for the key, or None if the backup
    does not cover the key.
    """
    if how is None:
        return 0
    start_ts, through, is_compared = how
    needs = 0 if is_compared else start_ts
    return (through or 0) if before >= needs else 0


def of_keys(through: RecoveryPoints) -> list[int]:
    return [through.least(KeySet.of([KeyRange(key, key + b"\0")])) for key in KEYS]


@given(st.lists(backups, max_size=6))
def test_recovery_points_of_a_chain_match_a_per_key_model(
    chain: list[list[tuple[int, int | None, bool] | None]],
) -> None:
    through, expected = NOT_COMPLETE, [0] * len(KEYS)
    for backup in chain:
        through = through.after(covered_by(backup))
        expected = [after(*each) for each in zip(expected, backup, strict=True)]
        assert of_keys(through) == expected
    assert through.least() == min(expected)
    for ts in TIMES[1:]:
        there = through.since(ts)
        assert [key in there for key in KEYS] == [each >= ts for each in expected]
    assert [key in through.keys for key in KEYS] == [each > 0 for each in expected]


@given(st.lists(st.tuples(st.sampled_from(TIMES), st.sets(st.sampled_from(CELLS))), max_size=6))
def test_a_key_gets_the_earliest_of_its_recovery_points(
    told: list[tuple[int, set[KeyRange]]],
) -> None:
    through = RecoveryPoints.of((ts, KeySet.of(cells)) for ts, cells in told)
    expected = [min((ts for ts, own in told if cell in own), default=0) for cell in CELLS]
    assert of_keys(through) == expected


@given(backups, st.lists(st.sampled_from(TIMES), min_size=len(CELLS), max_size=len(CELLS)))
def test_covered_ranges_are_annotated_with_their_recovery_points(
    backup: list[tuple[int, int | None, bool] | None], times: list[int]
) -> None:
    through = RecoveryPoints.of(
        (ts, KeySet.of([cell])) for ts, cell in zip(times, CELLS, strict=True)
    )
    told = through.annotate(covered_by(backup))
    for key, how, ts in zip(KEYS, backup, times, strict=True):
        own = [each for each in told if key in KeySet.of([each.keys])]
        expected = [] if how is None else [(how[0], ts, how[2])]
        assert [(each.start_ts, each.through, each.is_compared) for each in own] == expected


def test_an_empty_key_set_has_no_recovery_point() -> None:
    """As nothing is known of them, nothing may be built on them."""
    assert RecoveryPoints.of([(10, KeySet.of(CELLS))]).least(KeySet(())) == 0
