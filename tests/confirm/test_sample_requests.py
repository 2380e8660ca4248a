"""A run compares the same pairs however the chain's reader cuts them into batches."""

import random
from types import SimpleNamespace

import pytest

from bkctl.confirm.chain import Piece
from bkctl.confirm.sample import Sample
from bkctl.keys import KeyRange, KeySet

KEYS = KeySet((KeyRange(b"a", b"z"),))
# Each pair has 128 bytes, so a short run has 256 of them.
PAIRS = [(b"key%05d" % n, random.Random(n).randbytes(120)) for n in range(1000)]


def compared(ours, batch, *, deleted=0, **options):
    """Compare a chain that has `ours` with a cluster that has PAIRS; return the answers too."""
    answers = []

    def batches(keys, layers):
        for first in range(0, len(ours), batch):
            pairs = ours[first : first + batch]
            yield pairs, pairs[-1][0] + b"\0", deleted

    def scan(keys, limit):
        answers.append([e for e in PAIRS if keys.start_key <= e[0] < keys.end_key][:limit])
        return answers[-1], keys.end_key

    cluster = SimpleNamespace(scannable=KEYS, scan=scan)
    sample = Sample(SimpleNamespace(pairs=batches), cluster, None, None)
    sample._run(Piece(KEYS), b"", (), **options)
    return list(sample.unequal.values()), answers


@pytest.mark.parametrize("batch", [1, 100, 256, 1000])
def test_a_short_run_takes_one_request(batch):
    assert compared(PAIRS, batch, is_short=True) == ([], [PAIRS[:256]])


@pytest.mark.parametrize("lost", [0, 99, 100, 255])
def test_a_lost_pair_is_noticed_anywhere_in_a_run(lost):
    faults, _ = compared(PAIRS[:lost] + PAIRS[lost + 1 :], 100, is_short=True)
    assert [each.lacks_keys for each in faults] == [True]


def test_a_whole_piece_is_compared_in_small_requests_up_to_its_end():
    faults, answers = compared(PAIRS[:-1], 100, is_short=False)
    assert answers == [PAIRS[first : first + 300] for first in range(0, 1000, 300)]
    assert [each.lacks_keys for each in faults] == [True]


def test_batches_that_are_mostly_deleted_are_not_joined():
    found = compared(PAIRS, 5, deleted=6, is_short=True, most_purged=2)
    assert found == ([], [PAIRS[:5], PAIRS[5:10]])
