"""Advise on the locks that have failed a read, without the steps that the user has taken.

A worker knows neither the options nor the stores' present state, so its message names every step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.mvcc.format.lock import EARLIER_END_TS
from bkctl.source.locks import STOP_REMEDY, WITHOUT_PD
from bkctl.source.plan.absent_stores import absent_stores
from bkctl.source.results import Asking

if TYPE_CHECKING:
    from bkctl.clients.health.outage import Outage
    from bkctl.source.model.context import Reading
    from bkctl.source.results import RangeFailure


def with_advice(
    failure: RangeFailure, reading: Reading, outage: Outage | None, *, is_running: bool
) -> RangeFailure:
    """Return a failure on a lock with only the advice that is still open.

    `is_running` says whether TiKV now runs on any of the stores being read.
    """
    request = reading.request
    is_open = bool(failure.problem) and failure.asking is not Asking.ANSWERED
    message = failure.problem if is_open else failure.message
    if outage is not None and (is_running or outage.regions < outage.total):
        advice = str(outage) if request.skips_damaged else outage.advice
        return replace(failure, message=f"{message}; {advice}")
    if not is_open:  # The message says what to do.
        return failure
    has_pd, has_asked = request.cluster is not None, failure.asking is Asking.FAILED
    steps = (
        (
            not has_pd and (is_running or _lacks_stores(reading)),
            "if the cluster serves requests, pass --pd to have it resolve the lock",
        ),
        (is_running, STOP_REMEDY),
        (not is_running and has_asked, WITHOUT_PD),
        (
            not (is_running or has_asked) and _lacks_stores(reading),
            "read all of the cluster's stores",
        ),
        (
            not (is_running or request.skips_damaged),
            "add --skip-damaged to give up only the locked keys",
        ),
        (not has_asked, EARLIER_END_TS),
    )
    return replace(
        failure, message="; ".join((message, *(text for applies, text in steps if applies)))
    )


def _lacks_stores(reading: Reading) -> bool:
    """Return whether the cluster may have stores with voters that are not being read."""
    stores = reading.stores
    read = {each.ident.store_id for each in stores.sources}
    return stores.choices is None or bool(absent_stores(stores.choices, read))
