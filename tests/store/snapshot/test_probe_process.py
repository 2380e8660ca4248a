"""Only a crash that RocksDB repeats makes a store corrupt."""

from pathlib import Path
from unittest import mock

import pytest

from bkctl.process.workers.helper import HelperDiedError
from bkctl.store.snapshot import probe_process


def records_after(*attempts):
    """Read from a subprocess with these batches in each attempt, where None is a crash."""

    def answers(batches):
        for batch in batches:
            if batch is None:
                raise HelperDiedError("killed by SIGABRT", is_crash=True)
            yield batch

    with mock.patch.object(probe_process, "Helper") as helper:
        helper().ask.side_effect = [["facts"], *map(answers, attempts)]
        inspector = probe_process.SnapshotInspector()
    inspector.open(Path("view"), Path("store"))
    return list(inspector.records("raft", b"a", b"b"))


def test_a_query_is_repeated_after_one_crash():
    assert records_after([None], [[1], [2]]) == [1, 2]


@pytest.mark.parametrize("attempts", [([None], [None], [[1]]), ([[1], None], [[1], [2]])])
def test_it_is_not_repeated_twice_or_after_an_answer(attempts):
    with pytest.raises(probe_process.StoreCrashError, match="store: RocksDB crashed"):
        records_after(*attempts)
