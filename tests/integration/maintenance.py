"""Make a real cluster compact its files and run GC now, instead of after ten minutes."""

from __future__ import annotations

from datetime import UTC, datetime

import grpc

from bkctl.clients.pd import PdClient
from bkctl.codec.varint import encode_uvarint
from tests.integration.cluster import Cluster

_KV_DB, _SKIP_BOTTOMMOST, _FORCE_BOTTOMMOST, _THREADS = 1, 0, 1, 2


def flush(cluster: Cluster) -> None:
    """Flush the memtables of all stores, by compacting a range that has no keys."""
    for name in cluster.store_names:
        for family in (b"default", b"write", b"lock", b"raft"):
            request = _message({1: _KV_DB, 2: family, 4: b"\0", 5: 1})
            _call(cluster.address(name), "/debugpb.Debug/Compact", request)


def compact(cluster: Cluster, start: bytes = b"", end: bytes = b"", *, forces: bool = True) -> None:
    """Flush and compact all stores between two data keys, as `tikv-ctl compact` does.

    Without `forces`, a file of the last level is rewritten only if newer records join it.
    """
    for name in cluster.store_names:
        for family in (b"write", b"default"):
            how = {5: _THREADS, 6: _FORCE_BOTTOMMOST if forces else _SKIP_BOTTOMMOST}
            request = _message({1: _KV_DB, 2: family, 3: start, 4: end, **how})
            _call(cluster.address(name), "/debugpb.Debug/Compact", request)


def expire_holds(cluster: Cluster, before: int = 1 << 63) -> None:
    """Remove the service safe points below a TSO, but GC's own, as if their time had passed."""
    with PdClient(cluster.pd) as pd:
        for each in cluster.ask_pd("gc/safepoint")["service_gc_safe_points"] or ():
            if each["service_id"] != "gc_worker" and each["safe_point"] < before:
                pd.hold_gc(each["service_id"], 0, 0)


def advance_safe_point(cluster: Cluster, *, obeys_holds: bool = False) -> int:
    """Move the GC safe point to now, or to the oldest service's, as TiDB does. Return it.

    TiDB itself accepts no `tidb_gc_life_time` below ten minutes.
    """
    with cluster.sql() as sql:
        # A safe point is a whole millisecond, which must be after the last commits.
        ts = ((sql.tso() >> 18) + 1) << 18
        cluster.wait_for("the next millisecond", lambda: sql.tso() > ts)
        if obeys_holds:
            with PdClient(cluster.pd) as pd:
                ts = pd.hold_gc("gc_worker", ts, (1 << 63) - 1)
        moment = datetime.fromtimestamp((ts >> 18) / 1000, UTC)
        text = moment.strftime("%Y%m%d-%H:%M:%S.%f")[:-3] + " +0000"
        sql.run(
            "UPDATE mysql.tidb SET variable_value = %s WHERE variable_name = 'tikv_gc_safe_point'",
            text,
        )
    header = _message({1: cluster.ask_pd("cluster")["id"]})
    _call(cluster.pd, "/pdpb.PD/UpdateGCSafePoint", _message({1: header, 2: ts}))
    return ts


def pass_gc(cluster: Cluster) -> None:
    """Move the safe point to now, as after a day, and wait until every store has polled it."""
    with cluster.sql() as sql:
        now = sql.tso()
    expire_holds(cluster)
    safe_point = advance_safe_point(cluster, obeys_holds=True)
    assert safe_point > now, "a service still holds GC"
    metric, total = "tikv_gcworker_autogc_safe_point", float(safe_point * len(cluster.stores))
    cluster.wait_for("TiKV's safe point", lambda: cluster.tikv_metric(metric) >= total)


def collect_garbage(cluster: Cluster) -> None:
    """Move the GC safe point to now, and wait until TiKV has removed old versions."""
    with cluster.sql() as sql:
        for value in ("first", "second"):
            sql.run("REPLACE INTO shop.tickets (id, note) VALUES (1, %s)", value)
    advance_safe_point(cluster)

    def has_one_version() -> bool:
        compact(cluster)  # TiKV's GC is a compaction filter.
        return len(cluster.ask_tidb("/mvcc/key/shop/tickets/1")["value"]["info"]["writes"]) == 1

    cluster.wait_for("GC", has_one_version)


def _call(address: str, method: str, request: bytes) -> None:
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        channel.unary_unary(method)(request, timeout=1800)


def _message(fields: dict[int, int | bytes]) -> bytes:
    """Encode a protobuf message that bkctl has no definition of."""
    return b"".join(
        encode_uvarint(number << 3) + encode_uvarint(value)
        if isinstance(value, int)
        else encode_uvarint(number << 3 | 2) + encode_uvarint(len(value)) + value
        for number, value in fields.items()
    )
