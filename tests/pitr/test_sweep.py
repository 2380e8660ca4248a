"""No read gives wrong rows after the loss of a flush that a backup or `verify` can reveal."""

import random

import pytest

from tests.pitr.sweep import Result, Sweep, When
from tests.support.real_stores import real_backups
from tests.support.soak import rounds

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]


@pytest.fixture
def sweep(tmp_path, one_process) -> Sweep:
    backups = real_backups()
    sweep = Sweep(tmp_path, backups / "log", [backups / "full", backups / "later"], ["shop.*"])
    assert sweep.verified.code == 0
    return sweep


def test_lost_flushes_before_accidents(sweep):
    assert [each.table for each in sweep.accidents] == [
        "`shop`.`queue`",
        "`crm`.`gone`",
        "`shop`.`products`",
    ]
    pairs = [(each, flush) for flush in sweep.flushes for each in sweep.accidents_after(flush)]
    chosen = random.Random(1).sample(pairs, rounds(8, soak=len(pairs)))
    reads = [sweep.read_before(*each) for each in chosen]
    assert [read for read in reads if read.is_fault or read.result is Result.NO_ANSWER] == []
    assert Result.REFUSED in {read.result for read in reads}


def test_lost_flushes_of_a_real_log(sweep):
    flushes = random.Random(1).sample(sweep.flushes, rounds(3, soak=len(sweep.flushes)))
    reads = [read for flush in flushes for read in sweep.reads_without(flush)]
    assert [read for read in reads if read.is_fault or read.result is Result.NO_ANSWER] == []
    refused = {(read.when, read.is_seen) for read in reads if read.result is Result.REFUSED}
    assert refused >= {(When.AT_BACKUP, False), (When.AFTER, True)}
