"""A store whose reader crashes."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from bkctl.raft.salvaged_stores import UnelectableError, salvage_stores
from bkctl.store.snapshot.probe_process import StoreCrashError


@pytest.mark.parametrize(
    ("crashes", "elected"),
    [([1], [0, 1, 2]), ([1, 2], [0, 1, 2]), ([1, 1], [0, 2]), ([0, 0, 2, 2], [1])],
)
def test_only_a_store_that_crashes_twice_counts_as_damaged(crashes, elected):
    left = list(crashes)

    def elect(numbers):
        if left:
            raise UnelectableError(numbers.index(left.pop(0)), StoreCrashError("SIGABRT"))
        return Mock(sources=list(numbers))

    salvager = Mock(paths=[Path(name) for name in "abc"], elect=elect)
    salvager.open_alone = lambda number, why: Mock(number=number, written_at=-number)
    salvager.combine.return_value.sources = []
    salvage_stores(salvager)
    chosen, last_resort, left_out = salvager.combine.call_args.args
    assert chosen.sources == elected
    assert [each.number for each in last_resort] == sorted({0, 1, 2} - set(elected))
    assert left_out == []
