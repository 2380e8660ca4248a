"""A failure on a lock advises only what the user has not done yet."""

from types import SimpleNamespace
from unittest import mock

import pytest

from bkctl.clients.health.outage import Outage
from bkctl.keys import ALL_KEYS
from bkctl.mvcc.format.lock import LOCK_REMEDY
from bkctl.source.locks import STOP_REMEDY, WITHOUT_PD, OnlineCluster
from bkctl.source.results import LOCKED, Asking, RangeFailure
from bkctl.source.scan.lock_advice import with_advice


def advice(remedy, *, is_running, has_pd=True, skips=False, outage=None, choices=None):
    request = SimpleNamespace(cluster=OnlineCluster("pd") if has_pd else None, skips_damaged=skips)
    reading = SimpleNamespace(request=request, stores=SimpleNamespace(sources=[], choices=choices))
    asking = Asking.FAILED if remedy == STOP_REMEDY else Asking.NOT_ASKED
    failure = RangeFailure(
        mock.Mock(), LOCKED, f"key is locked; {remedy}", problem="key is locked", asking=asking
    )
    return with_advice(failure, reading, outage, is_running=is_running).message


@pytest.mark.parametrize("remedy", [LOCK_REMEDY, STOP_REMEDY], ids=["unasked", "asked"])
@pytest.mark.parametrize("outage", [None, Outage(ALL_KEYS, 3, 3)])
@pytest.mark.parametrize("is_running", [False, True])
def test_only_running_stores_are_to_be_stopped(remedy, outage, is_running):
    assert ("stop TiKV" in advice(remedy, is_running=is_running, outage=outage)) == is_running


@pytest.mark.parametrize("is_set", [False, True])
def test_an_option_that_is_set_is_not_advised(is_set):
    assert ("pass --pd" in advice(LOCK_REMEDY, is_running=True, has_pd=is_set)) != is_set
    assert ("--skip-damaged" in advice(LOCK_REMEDY, is_running=False, skips=is_set)) != is_set
    partial = advice(LOCK_REMEDY, is_running=True, skips=is_set, outage=Outage(ALL_KEYS, 1, 3))
    assert ("--skip-damaged" in partial) != is_set


def test_further_stores_are_advised_only_if_some_may_be_missing():
    assert "all of the cluster's stores" in advice(LOCK_REMEDY, is_running=False)
    assert "all of the cluster's stores" not in advice(LOCK_REMEDY, is_running=False, choices={})


def test_stopped_stores_can_be_read_without_a_pd_that_does_not_answer():
    assert WITHOUT_PD in advice(STOP_REMEDY, is_running=False)
