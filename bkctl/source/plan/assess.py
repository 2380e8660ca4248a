"""Open damaged stores to inspect them, without backing them up."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from bkctl.raft.salvaged_stores import (
    SalvagedStores,
    open_salvaged_stores,
)
from bkctl.source.dispatch.local_executor import check_store
from bkctl.store.open_store import SourceOptions


def open_salvaged(
    options: Sequence[SourceOptions], is_cancelled: Callable[[], bool] = lambda: False
) -> SalvagedStores:
    """Open the stores as --skip-damaged does; raise an error only if none can be opened."""
    salvaging = [replace(each, salvages=True) for each in options]
    return open_salvaged_stores(
        salvaging, is_cancelled, check_store, selects_replicas=True, allow_minority=False
    )
