"""Prepares PD and TiKV for the load of some key ranges, and undoes that afterwards."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from bkctl.clients.ingest.importing import import_mode
from bkctl.clients.pd_http.schedulers import paused_scheduling
from bkctl.clients.tikv import StoreClient
from bkctl.keys import KeyRange
from bkctl.process import interrupts
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.verdict.notice import Notify


@contextmanager
def undisturbed(
    stores: StoreClient,
    request: ClusterRequest,
    windows: Sequence[KeyRange],
    warn: Notify,
    *,
    is_in_use: bool,
) -> Iterator[None]:
    """Pause the scheduling of the sorted key ranges `windows` during a `with` block.

    Import mode lifts the write limits of entire stores, so it is not for a cluster that
    `is_in_use`. Signals such as Ctrl-C cannot interrupt the cleanup.
    """
    with ExitStack() as stack:
        if windows and not is_in_use:
            windows = [keys := KeyRange(windows[0].start_key, windows[-1].end_key)]
            stack.enter_context(import_mode(stores, keys.start_key, keys.end_key, warn))
        if windows:
            bound = stores.region_key
            ranges = [(bound(each.start_key), bound(each.end_key)) for each in windows]
            stack.enter_context(paused_scheduling(request.pd, request.tls, ranges, warn))
        try:
            yield
        finally:
            with interrupts.handled_by(lambda signum, frame: None):
                stack.close()
