"""No read gives wrong rows after the loss of a flush that a backup or `verify` can reveal."""

import random

import pytest

from tests.pitr.sweep import Result, Sweep, When
from tests.support.real_stores import real_backups
from tests.support.soak import rounds


@pytest.mark.thorough
@pytest.mark.usefixtures("one_process")
def test_lost_flushes_of_a_real_log(tmp_path):
    backups = real_backups()
    sweep = Sweep(tmp_path, backups / "log", [backups / "full", backups / "later"], ["shop.*"])
    assert sweep.verified.code == 0
    flushes = random.Random(1).sample(sweep.flushes, rounds(3, soak=len(sweep.flushes)))
    reads = [read for flush in flushes for read in sweep.reads_without(flush)]
    assert [read for read in reads if read.is_fault or read.result is Result.NO_ANSWER] == []
    refused = {(read.when, read.is_seen) for read in reads if read.result is Result.REFUSED}
    assert refused >= {(When.AT_BACKUP, False), (When.AFTER, True)}
