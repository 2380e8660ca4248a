"""Take a TSO from PD, and make sure that no new transaction can commit at or before it.

Async commit and 1PC take their commit timestamp from the leader's max_ts, which can be behind PD.
ScanLock raises the store's max_ts, and then checks the in-memory locks of the writes that already
have their timestamp. It does both before it looks at the Region, and it does not check the API
version. So one request for all keys and for no Region settles an entire store: "Region not found"
means success, and a lock means that a write is still in flight. A replica that becomes leader
later takes its max_ts from PD. Source: `scan_lock` in TiKV's src/storage/mod.rs.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec import Struct

from bkctl.clients.health.blocked_stores import describe_blocked, find_blocked
from bkctl.clients.pd import PdClient, StoreInfo, describe_rpc_error
from bkctl.clients.pd_http.store_states import StoreStates, fetch_store_states
from bkctl.codec.proto import kvrpcpb_pb2, metapb_pb2
from bkctl.codec.tso import IN_FLIGHT, physical_ms
from bkctl.errors import ClusterError, UsageError
from bkctl.process.deadline import ELECTION_SECONDS
from bkctl.security import Tls
from bkctl.user_data import private
from bkctl.verdict.notice import Notify, routine

_PD_SECONDS = ELECTION_SECONDS
_TRY_SECONDS = 3.0
_FIRST_PAUSE, _LONGEST_PAUSE = 0.01, 2.0
_MOST_THREADS = 32
_MOST_CLOCK_LEAD_MS = 2000
# PD advances its TSO every 50 ms.
_PD_TICK_MS = 100
_WRITING = "the store is still writing an earlier transaction"
_LOSS = "TiKV can neither resolve locks nor confirm a backup in the Regions that are led there"


class SettledTso(Struct, frozen=True):
    """A TSO of the cluster `cluster_id`, at or before which no new transaction can commit.

    Every transaction that commits at or before it has its locks or commit records in the Raft logs
    of a quorum. Store snapshots that are taken afterwards are therefore complete at this TSO.
    """

    ts: int
    cluster_id: int


def take_settled_tso(
    endpoints: str,
    tls: Tls | None,
    notify: Notify,
    *,
    not_before: int = 0,
    may_be_past: bool = False,
) -> SettledTso | None:
    """Return a new TSO at or before which no new transaction can commit.

    Call this before the store snapshots are taken.

    If a store that may lead Regions does not answer, wait until its writes can no longer be in
    flight. If PD's gRPC API is unavailable, return None. `notify` receives a warning in both cases.
    If `not_before` is slightly ahead of PD's clock, first wait until PD has reached it. With
    `may_be_past`, the result is not new if time alone has settled `not_before`.
    """
    try:
        with PdClient(endpoints, tls, seconds=_PD_SECONDS) as pd:
            ts = pd.tso()
            if may_be_past and 0 < not_before <= ts - IN_FLIGHT:
                if blocked := find_blocked(pd, [e for e in pd.stores() if not e.is_tiflash]):
                    notify(describe_blocked(blocked, _LOSS))
                return SettledTso(ts - IN_FLIGHT, pd.cluster_id)
            if ts < not_before and (lead := physical_ms(not_before - ts)) <= _MOST_CLOCK_LEAD_MS:
                pd.wait((lead + _PD_TICK_MS) / 1000)
                ts = pd.tso()
            _settle(pd, ts, partial(fetch_store_states, endpoints, tls), notify)
            return SettledTso(ts, pd.cluster_id)
    except (UsageError, ClusterError) as e:
        notify(
            f"cannot get a timestamp from PD, so this machine's clock is used: {e}. Check --pd, "
            "and that this clock is correct"
        )
        return None


def _settle(pd: PdClient, ts: int, fetch_states: Callable[[], StoreStates], notify: Notify) -> None:
    # A store that is being removed (Offline) can still lead Regions.
    left = stores = [store for store in pd.stores() if not store.is_tiflash]
    pause, is_announced, is_examined = _FIRST_PAUSE, False, False
    with pd.threads(_MOST_THREADS, "settle") as threads:
        while True:
            asked = [(store, threads.submit(_raise_max_ts, pd, store, ts)) for store in left]
            problems = {store: why for store, answer in asked if (why := answer.result())}
            left = list(problems)
            if any(why != _WRITING for why in problems.values()):
                states = fetch_states()
                # A PD that has just restarted also reports running stores as stopped.
                if states.are_all_stopped and len(left) == len(stores):
                    return
                left = [store for store in left if store.id not in states.leaderless]
                if not is_examined:
                    is_examined = True
                    if blocked := find_blocked(pd, [e for e in left if problems[e] != _WRITING]):
                        is_announced = True
                        wait = f"each run waits {physical_ms(IN_FLIGHT) // 1000} s for commits"
                        notify(describe_blocked(blocked, f"{wait} in flight, and {_LOSS}"))
            if not left or pd.tso() >= ts + IN_FLIGHT:
                return
            if pause >= _LONGEST_PAUSE / 2 and not is_announced:
                is_announced = True
                store = next((each for each in left if problems[each] != _WRITING), left[0])
                message = (
                    f"waiting up to {physical_ms(IN_FLIGHT) // 1000} s for commits that may be in "
                    f"flight on store {store.id} at {store.address}: {problems[store]}"
                )
                notify(routine(message) if problems[store] == _WRITING else message)
            pd.wait(pause)
            pause = min(pause * 2, _LONGEST_PAUSE)


def _raise_max_ts(pd: PdClient, store: StoreInfo, ts: int) -> str:
    """Raise a store's max_ts to `ts`. Return why it may still commit at or before `ts`, or ""."""
    import grpc

    from bkctl.codec.proto.tikvpb_pb2_grpc import TikvStub

    context = kvrpcpb_pb2.Context(peer=metapb_pb2.Peer(store_id=store.id))
    request = kvrpcpb_pb2.ScanLockRequest(context=context, max_version=ts, limit=1)
    try:
        answer = TikvStub(pd.channel_to(store)).KvScanLock(request, timeout=_TRY_SECONDS)
    except (grpc.RpcError, ClusterError) as e:
        return f"the store does not answer ({describe_rpc_error(e)})"
    if answer.error.HasField("locked"):
        return _WRITING
    # Other Region errors, such as server_is_busy, can come before max_ts is raised.
    if answer.region_error.HasField("region_not_found"):
        return ""
    reported = private(answer.region_error.message or answer.error.abort)
    return f"the store rejected the request ({reported})"
