"""Recognize a store whose data the requested kind of backup would silently leave out.

The key ranges of the SST files tell, so no data is read.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.errors import SourceError
from bkctl.mvcc.format.keys import DATA_PREFIX
from bkctl.store.datadir.store_ident import API_V2

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore
    from bkctl.source.model.scope import Scope

_LOCAL_PREFIX = b"\x01"
_SHOWN_BYTES = 32


def require_tikv_keys(store: OpenStore, scope: Scope, *, is_damaged: bool) -> None:
    """Raise SourceError if a RocksDB without TiKV's identity has keys outside TiKV's data keys.

    A store that `is_damaged` may have lost its identity record, and kept its other local keys.
    """
    if store.ident.cluster_id or store.has_region_records():
        return
    prefixes = (DATA_PREFIX, _LOCAL_PREFIX) if is_damaged else DATA_PREFIX
    for file in store.live_files():
        for key in (file.smallest_key, file.largest_key) if file.family in scope.families else ():
            if not key.startswith(prefixes):
                raise SourceError(
                    f"{store.path}: this RocksDB is not a TiKV store: its key "
                    f"{key[:_SHOWN_BYTES].hex().upper()} lacks TiKV's prefix z (hex 7A), so a "
                    "backup would miss it; check --db, or use RocksDB's own backup tools"
                )


def wrong_mode_warnings(store: OpenStore, scope: Scope) -> tuple[str, ...]:
    """Return a warning if RawKV data is requested from keys that transactions have written.

    With API V2, a store can have both kinds of data, under different prefixes.
    """
    if not scope.is_raw or scope.family != "default" or store.ident.api_version == API_V2:
        return ()
    start, end = DATA_PREFIX + scope.start_key, DATA_PREFIX + scope.end_key
    if not any(
        file.family == "write"
        and start <= file.largest_key
        and (not scope.end_key or file.smallest_key < end)
        for file in store.live_files()
    ):
        return ()
    return (
        f"{store.path}: the store has transactional data, such as TiDB's, from which --raw saves "
        "only the long values and no row; remove --raw",
    )
