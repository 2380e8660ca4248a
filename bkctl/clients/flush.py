"""Ask a store to flush its memtables, so that its WAL need not be read.

TiKV has no flush request, so this requests a compaction of the keys up to the byte 0. RocksDB
flushes a column family before it compacts a range with only one bound, and then finds no file to
compact. Sources: `compact` in TiKV's src/server/debug.rs, and `CompactRangeInternal` in its RocksDB
6.29 and 8.10.
"""

from __future__ import annotations

import hashlib
import re
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from bkctl.clients.pd import PdClient, StoreInfo, describe_rpc_error
from bkctl.clients.release import Release, oldest_release
from bkctl.codec.proto import debug_service_pb2
from bkctl.errors import CancelledError, ClusterError
from bkctl.store.datadir.owner import Owner

# Add a release only after reading the two functions above in its source.
_RELEASES = frozenset({Release(6, 5), Release(7, 1), Release(7, 5), Release(8, 1), Release(8, 5)})
_FAMILIES = ("default", "write", "lock", "raft")
# This must never be empty, which would compact the entire column family.
_BEFORE_ALL_KEYS = b"\0"
_METRICS_SECONDS, _FLUSH_SECONDS, _TURN_SECONDS, _POLL_SECONDS = 10.0, 60.0, 300.0, 0.1
_LEVEL0 = re.compile(r'\ntikv_engine_num_files_at_level\{cf="(\w+)",db="kv",level="0"\} (\d+)')
_THROTTLED = re.compile(r"\ntikv_scheduler_(?:throttle_flow|discard_ratio) (?!0\s)")


class FlushFailedError(ClusterError):
    """A flush was requested and not confirmed, so it may still be running."""


def lasting_obstacle(store: StoreInfo, owner: Owner) -> str:
    """Return why a store's release or configuration rules out any flush, or "" if it does not."""
    if oldest_release([store]) not in _RELEASES:
        return f"bkctl does not know how TiKV {store.version} flushes"
    if not owner.has_levels:
        # With universal compaction, the request would rewrite all files, whatever its key range.
        return "the store does not use level compaction"
    if not owner.level0_limit:
        return "the store's limit of level 0 files is unknown without its last_tikv.toml"
    return ""


def flush_store(
    pd: PdClient, store: StoreInfo, owner: Owner, is_cancelled: Callable[[], bool]
) -> None:
    """Flush a store's KV RocksDB. Raise ClusterError instead if a flush could harm the store."""
    import grpc

    from bkctl.codec.proto.debug_service_pb2_grpc import DebugStub

    if obstacle := lasting_obstacle(store, owner):
        raise ClusterError(obstacle)
    if not owner.has_room:
        raise ClusterError("the store's volume is nearly full")
    stub = DebugStub(pd.channel_to(store))
    try:
        metrics = stub.GetMetrics(debug_service_pb2.GetMetricsRequest(), timeout=_METRICS_SECONDS)
    except grpc.RpcError as e:
        # A flush would wait in the same queue, and run when nobody needs it any more.
        raise ClusterError(
            "the store's debug service does not answer, as during a manual compaction "
            f"({describe_rpc_error(e)})"
        ) from None
    _check_load(metrics.prometheus, owner.level0_limit)
    try:
        for family in _FAMILIES:
            if is_cancelled():
                raise CancelledError(0)
            request = debug_service_pb2.CompactRequest(
                db=debug_service_pb2.KV, cf=family, to_key=_BEFORE_ALL_KEYS, threads=1
            )
            stub.Compact(request, timeout=_FLUSH_SECONDS)
    except grpc.RpcError as e:
        raise FlushFailedError(f"the request failed ({describe_rpc_error(e)})") from None


def _check_load(metrics: str, level0_limit: int) -> None:
    counts = {family: int(count) for family, count in _LEVEL0.findall(metrics)}
    if counts.keys() != set(_FAMILIES):
        raise ClusterError("it is unknown how close the store's level 0 is to a write stall")
    # The metrics can be ten seconds old, hence the wide margin.
    if 2 * (max(counts.values()) + 1) > level0_limit:
        raise ClusterError("the store's level 0 is close to a write stall")
    if _THROTTLED.search(metrics):
        raise ClusterError("the store is throttling writes")


@contextmanager
def turn_to_flush(host: str, is_cancelled: Callable[[], bool]) -> Iterator[None]:
    """Hold a lock during the block, so that this machine flushes one store of `host` at a time.

    The lock is a bound abstract Unix socket, which works across threads and processes, needs no
    shared directory, and is released when its process exits. Raise ClusterError if the wait is too
    long.
    """
    name = f"\0bkctl-flush-{hashlib.sha256(host.encode()).hexdigest()[:32]}"
    until = time.monotonic() + _TURN_SECONDS
    with socket.socket(socket.AF_UNIX) as lock:
        while True:
            with suppress(OSError):
                lock.bind(name)
                break
            if is_cancelled():
                raise CancelledError(0)
            if time.monotonic() > until:
                raise ClusterError("another store on the same host is being flushed")
            time.sleep(_POLL_SECONDS)
        yield
