"""Recognize a store whose data the requested kind of backup would silently leave out.

The key ranges of the SST files tell, so at most one record is read.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.errors import SourceError, UsageError
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX
from bkctl.store.datadir.store_ident import API_V2
from bkctl.tidb.tablecodec import table_prefix
from bkctl.user_data import private_key

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from bkctl.raft.open_store import OpenStore
    from bkctl.source.model.scope import Scope
    from bkctl.store.open_store import Source

TABLE_DATA_PREFIX = DATA_PREFIX + table_prefix(0)[:5]
_LOCAL_PREFIX = b"\x01"
_SHOWN_BYTES = 32
_HAS_TRANSACTIONS = (
    "the store has transactional data, such as TiDB's, from which --raw saves only the long values "
    "and no row; remove --raw"
)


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
                    f"{private_key(key[:_SHOWN_BYTES])} lacks TiKV's prefix z (hex 7A), so a "
                    "backup would miss it; check --db, or use RocksDB's own backup tools"
                )


def has_table_keys(stores: Iterable[OpenStore]) -> bool:
    """Return whether an SST file of the stores begins or ends with a key of a TiDB table."""
    files = (file for store in stores for file in store.live_files())
    bounds = (key for file in files for key in (file.smallest_key, file.largest_key))
    return any(key.startswith(TABLE_DATA_PREFIX) for key in bounds)


def require_right_mode(stores: Sequence[OpenStore], scope: Scope) -> None:
    """Raise UsageError if a backup needs --raw and does not have it, or the reverse.

    --raw is accepted for a key range without transactional keys, even if the store has others.
    """
    if scope.is_raw:
        for store in stores:
            if _takes_transactions_for_raw(store, scope):
                raise UsageError(
                    f"{store.path}: {_HAS_TRANSACTIONS}. If the store also has RawKV data, back up "
                    "only its keys, with --start-key and --end-key"
                )
        return
    files = (file for store in stores for file in store.live_files())
    families = {file.family for file in files if file.largest_key >= DATA_PREFIX}
    # An incremental backup must still record that the last transactional keys are gone.
    if "default" in families and not (scope.start_ts or families & {"write", "lock"}):
        raise UsageError(
            f"{stores[0].path}: the store has only RawKV data, so a backup of its transactional "
            "data would be empty; add --raw"
        )


def _takes_transactions_for_raw(store: OpenStore, scope: Scope) -> bool:
    # With API V2, a store can have both kinds of data, under different prefixes.
    if not scope.is_raw or scope.family != "default" or store.ident.api_version == API_V2:
        return False
    start = DATA_PREFIX + scope.start_key
    end = DATA_PREFIX + scope.end_key if scope.end_key else DATA_END
    return any(
        file.family == "write" and start <= file.largest_key and file.smallest_key < end
        for file in store.live_files()
    ) and store.run_on_host(_has_write_record, start, end)


def _has_write_record(source: Source, start: bytes, end: bytes) -> bool:
    return next(source.records("write", start, end), None) is not None
