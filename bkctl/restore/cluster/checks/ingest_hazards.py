"""Finds what an ingestion would harm in a cluster, and refuses it unless that is overruled.

Subscribers miss ingested data, and some TiKV releases can corrupt a store that ingests files while
clients write. Transactions cause neither harm.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import astuple, replace

from bkctl.clients.pd import PdClient
from bkctl.clients.pd_http.safe_point import fetch_gc_services
from bkctl.clients.release import INGEST_RACE, unknown_release
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto.kvrpcpb_pb2 import ScanRequest
from bkctl.errors import UsageError
from bkctl.keys import ALL_KEYS, NO_KEYS, KeyRange, KeySet
from bkctl.restore.cluster.checks.preflight import Layout, Reader, has_other_data
from bkctl.restore.cluster.checks.subscribers import (
    LogTask,
    Subscriber,
    Subscribers,
    describe_bypass,
    find_raw_changefeeds,
    find_subscribers,
)
from bkctl.restore.cluster.checks.table_id_guard import TIDB_KEYS, TableIds
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.store.datadir.store_ident import API_V2
from bkctl.tidb.schema.restore_marks import mark_range
from bkctl.verdict.decision import Verdict, way_out
from bkctl.verdict.kinds import Overrule

_RESTORED = "the restored rows"


class Hazard(Struct, frozen=True):
    """A subscriber or a TiKV release, by its `label`, and the `harm` that an ingestion does."""

    kind: Overrule
    label: str
    harm: str

    @classmethod
    def of(cls, subscriber: Subscriber) -> Hazard:
        """Return the hazard that a subscriber misses ingested data."""
        kind = Overrule.LOG_TASK if isinstance(subscriber, LogTask) else Overrule.CHANGEFEED
        return cls(kind, subscriber.label, f"{subscriber.label} does not get ingested data")


def find_ingest_bug(pd: PdClient) -> Iterator[Hazard]:
    """Yield a hazard if a store cannot safely ingest files while clients write to any key."""
    if version := INGEST_RACE.version_among(pd.stores()):
        yield Hazard(
            Overrule.INGEST_BUG,
            f"TiKV {version}, which cannot safely ingest files",
            f"TiKV {version} can corrupt a store that ingests files while clients write to it "
            "(tikv#19891)",
        )


def find_unlisted(request: ClusterRequest, found: Subscribers) -> Iterator[Hazard]:
    """Yield a hazard for each service that holds back GC, although etcd has no record of it.

    It may be of a release that keeps its tasks under other keys. With a known release, a log
    backup's safe point means nothing: `br log stop` can leave it behind for a day.
    """
    try:
        services = fetch_gc_services(request.pd, request.tls)
    except UsageError as e:
        harm = f"the services that hold back GC, and so may miss ingested data, are unknown: {e}"
        yield Hazard(Overrule.CHANGEFEED, "any subscriber that PD does not list", harm)
        return
    for prefix, kind, name, is_listed in (
        ("ticdc", Overrule.CHANGEFEED, "TiCDC changefeed", found.has_ticdc),
        ("log-backup-coordinator", Overrule.LOG_TASK, "log backup task", bool(found.tasks)),
    ):
        if is_listed or not any(each.startswith(prefix) for each in services):
            continue
        if kind is Overrule.CHANGEFEED or _is_unknown_release(request):
            harm = f"{prefix} holds back GC, so a {name} that PD does not list may miss the data"
            yield Hazard(kind, f"any {name} that PD does not list", harm)


def _is_unknown_release(request: ClusterRequest) -> bool:
    with PdClient(request.pd, request.tls) as pd:
        return bool(unknown_release(pd.stores()))


def refuse_ingestion(hazards: Iterable[Hazard], verdict: Verdict, what: str, advice: str) -> None:
    """Raise UsageError, with `advice`, unless all `hazards` of ingesting `what` are overruled."""
    hazards = [*dict.fromkeys(hazards)]
    if left := [each for each in hazards if not verdict.allows(each.kind)]:
        raise UsageError(
            f"cannot ingest {what}: {'; '.join(each.harm for each in left)}. {advice}"
        ).advising(way_out(*dict.fromkeys(each.kind for each in left)))
    for each in hazards:
        verdict.refuse(each.kind, UsageError(f"ingesting {what}, although {each.harm}"))


def check_ingestion(
    request: ClusterRequest,
    stores: StoreClient,
    layout: Layout,
    windows: Sequence[KeyRange],
    table_ids: TableIds,
) -> list[str]:
    """Refuse a restore of keys that would harm a cluster in use, once `table_ids` are checked.

    Return a warning for each subscriber that misses the data all the same.
    """
    pd, keys = stores.pd, KeySet.of(windows)
    if layout.is_raw:
        missing: list[Subscriber] = [*find_raw_changefeeds(pd)]
        hazards = [*map(Hazard.of, missing)]
    else:
        found = find_subscribers(pd)
        missing = found.of_keys(keys)
        hazards = [*map(Hazard.of, missing), *find_unlisted(request, found)]
    bugs = [*find_ingest_bug(pd)]
    if keys and (hazards or bugs):
        # The check of the table IDs has shown that no TiDB has run, so its keys have no writer.
        is_of_tidb = table_ids.has_any and bool(table_ids.counted_at)
        idle = (TIDB_KEYS if is_of_tidb else NO_KEYS) | (NO_KEYS if request.into_nonempty else keys)
        if not idle or _has_data(stores, layout, ALL_KEYS - idle):
            hazards += bugs
        elif not request.into_nonempty:
            hazards = []
        advice = _advise(request, hazards, is_of_tidb=is_of_tidb)
        refuse_ingestion(hazards, request.what.verdict, "the backup's files", advice)
    return [describe_bypass(each, _RESTORED) for each in missing]


def describe_bypassed(pd: PdClient, layout: Layout, windows: Sequence[KeyRange]) -> list[str]:
    """Return the warnings of `check_ingestion` for the cluster's current subscribers."""
    keys = KeySet.of(windows)
    missing = find_raw_changefeeds(pd) if layout.is_raw else find_subscribers(pd).of_keys(keys)
    return [describe_bypass(each, _RESTORED) for each in missing]


def _has_data(stores: StoreClient, layout: Layout, keys: KeySet) -> bool:
    """Return whether the cluster has data, other than the marks of restores, within `keys`."""
    if layout.api_version != API_V2:
        return has_other_data(stores, layout, (ALL_KEYS - keys).ranges)
    keys -= KeySet.of([mark_range(), mark_range(is_raw=True)])
    raw = Reader(replace(layout, is_raw=True), stores.pd, 0)
    return any(any(raw.pairs(*astuple(each))) for each in keys.ranges) or any(
        _has_key_or_lock(StoreClient(stores.pd, api_version), *astuple(each))
        for api_version, mode in replace(layout, is_raw=False).modes
        for each in keys.within(mode).ranges
    )


def _has_key_or_lock(stores: StoreClient, start: bytes, end: bytes) -> bool:
    """Return whether transactions have written in a range, without waiting for any of them."""
    now = stores.pd.tso()
    while start and start < end:
        request = ScanRequest(start_key=start, end_key=end, limit=1, version=now, key_only=True)
        answer, region = stores.scan(lambda store: store.tikv.KvScan, request)
        if answer.pairs or answer.HasField("error"):
            return True
        start = stores.user_key(region.end_key)
    return False


def _advise(request: ClusterRequest, hazards: Sequence[Hazard], *, is_of_tidb: bool) -> str:
    steps = {
        "upgrade TiKV" if each.kind is Overrule.INGEST_BUG else "remove each such task"
        for each in hazards
    }
    advice = f"First {' and '.join(sorted(steps))}, or restore into an empty cluster"
    if is_of_tidb or request.resume:
        return advice
    instead = " in place of --into-nonempty" if request.into_nonempty else ""
    return (
        f"{advice}. Or write the keys as a client does, with --as-new{instead}; that also deletes "
        "the keys between --start-key and --end-key that the backup lacks, so try --dry-run first"
    )
