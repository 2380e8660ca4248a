"""Determine what can be saved from damaged stores, without backing them up."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from bkctl.backup.dispatch.local_executor import check_store
from bkctl.backup.model.scope import Scope
from bkctl.backup.plan.assignment import Assignment, StoreFindings, assign
from bkctl.cluster.salvaged_stores import (
    LeftOut,
    NoStoreError,
    SalvagedStores,
    open_salvaged_stores,
)
from bkctl.errors import CorruptionError, SourceError
from bkctl.repository.backupmeta.key_set import KeyRange, UncoveredKeys
from bkctl.store.open_store import SourceOptions


def open_salvaged(
    options: Sequence[SourceOptions], is_cancelled: Callable[[], bool] = lambda: False
) -> SalvagedStores:
    """Open the stores as --skip-damaged does; raise an error only if none can be opened."""
    salvaging = [replace(each, salvages=True) for each in options]
    return open_salvaged_stores(
        salvaging, is_cancelled, check_store, chooses=True, allow_minority=False
    )


def assess(
    options: Sequence[SourceOptions], scope: Scope, is_cancelled: Callable[[], bool] = lambda: False
) -> Assignment:
    """Return the damage in each store, and the keys that no replica has intact."""
    try:
        stores = open_salvaged(options, is_cancelled)
    except (CorruptionError, SourceError) as e:
        failed = e.left_out if isinstance(e, NoStoreError) else (LeftOut(options[0].path, str(e)),)
        return Assignment(
            tuple(StoreFindings(each.path, error=each.error) for each in failed),
            lost=(UncoveredKeys(KeyRange(b"", b""), 0, str(e)),),
        )
    with stores:
        return assign(stores, scope.checked_of(stores.ident.api_version, stores.path), is_cancelled)
