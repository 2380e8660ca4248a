"""The cluster's side of the comparison: its schemas, checksums and pairs at the backup's end."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby

from msgspec import Struct

from bkctl.clients.changed_ranges import PacedFinder
from bkctl.clients.checksum import ASKABLE_KEYS, SCANNABLE_IN_V2, Checksums
from bkctl.clients.kv.locks import LockResolver
from bkctl.clients.kv.reading import pages_at, pairs_of
from bkctl.clients.pacing import Pacing, StoreLoads
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import API_V2, StoreClient
from bkctl.confirm.queues import MOST_RUNNING
from bkctl.errors import ClusterError, CorruptionError
from bkctl.keys import KeyRange, KeySet
from bkctl.regions.keyspace import Keyspace, tidb_prefixes
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.table_key_ranges import keys_to_back_up
from bkctl.tidb.schema.comparable_keys import comparable_keys, schemas_in
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import META, META_END, SCHEMAS, SCHEMAS_END

GC_PASSED = "GC has passed the end timestamp"
_CORE_SHARE, _IDLE_SHARE = 1 / 8, 1 / 4
_MOST_THREADS = 128


class ClusterAccess(Struct, frozen=True, kw_only=True):
    """The cluster and the time of a backup, and the means to ask about them.

    - `window`, `tables`: the keys that the user asked to back up.
    - `check_gc`: raises ClusterError unless GC is kept from the end timestamp.
    """

    cluster_id: int
    end_ts: int
    api_version: int
    keyspaces: Sequence[Keyspace]
    window: KeyRange
    tables: TableFilter | None
    read_limit: int | None
    resolves_locks: bool
    connect: Callable[[], PdClient]
    check_gc: Callable[[], None]
    is_cancelled: Callable[[], bool]
    loads: StoreLoads | None = None


class ClusterSnapshot:
    """A running cluster as of the end of a backup. Its methods raise ClusterError.

    The schemas come from TiKV, because a backup that has lost one must not hide that table.
    `threads` is the number of callers that keeps all stores at their pace.
    """

    def __init__(self, pd: PdClient, access: ClusterAccess, check: Callable[[], None]) -> None:
        if pd.cluster_id != access.cluster_id:
            raise ClusterError("PD belongs to another cluster")
        if access.end_ts > pd.tso():
            raise ClusterError("the end timestamp is in the future")
        self.pd, self._access, self._ts, self._check = pd, access, access.end_ts, check
        self._prefixes: Sequence[bytes] = tidb_prefixes(access.keyspaces)
        is_v2 = access.api_version == API_V2
        self.scannable = SCANNABLE_IN_V2 if is_v2 else ASKABLE_KEYS
        self._stores = StoreClient(pd, API_V2 if is_v2 else 0, is_background=True)
        # Even in an API V2 cluster, keys outside the keyspaces are scanned with API V1.
        self._v1 = StoreClient(pd, is_background=True, bypassed=self._stores.bypassed)
        pacing = Pacing(_CORE_SHARE, access.read_limit, _IDLE_SHARE)
        self.checksums = Checksums(
            self._stores,
            self._ts,
            pacing,
            resolves_locks=access.resolves_locks,
            check=check,
            loads=access.loads,
        )
        self.threads = min(_MOST_THREADS, MOST_RUNNING * len(pd.stores()) or 1)
        if self.has_gc_passed():
            raise ClusterError(GC_PASSED)

    def has_gc_passed(self) -> bool:
        """Return whether GC has passed the timestamp, so that TiKV's answers can be wrong."""
        return self.pd.gc_safe_point() > self._ts

    def comparable(self) -> KeySet:
        """Return those of the requested keys that can be compared."""
        # Unlike a scan, this request gets the locks on the schemas resolved.
        self.checksums.of(KeySet.of(KeyRange(e + SCHEMAS, e + SCHEMAS_END) for e in self._prefixes))
        keys = ASKABLE_KEYS & comparable_keys(self._records, self._prefixes)
        if (tables := self._access.tables) is not None:
            keys &= keys_to_back_up(schemas_in(self._records, b""), tables)
        return keys.within(self._access.window)

    def regions(self, keys: KeyRange) -> Iterator[KeyRange]:
        """Yield the bounds of the Regions that overlap `keys`, as far as PD knows them."""
        encode, decode = self._stores.region_key, self._stores.user_key
        for region in self.pd.listed_regions(encode(keys.start_key), encode(keys.end_key)):
            self._check()
            with suppress(CorruptionError):  # A manual split can leave a bound that is not a key.
                yield KeyRange(decode(region.start_key), decode(region.end_key))

    def unlisted(self, keys: KeyRange) -> KeySet:
        """Return those of `keys` that are in no Region of PD's list, or none if that is unknown."""
        encode, decode = self._stores.region_key, self._stores.user_key
        reached, gaps = encode(keys.start_key), []
        with suppress(ClusterError, CorruptionError):
            for region in self.pd.listed_regions(reached, encode(keys.end_key)):
                self._check()
                if reached < region.start_key:
                    gaps.append(KeyRange(decode(reached), decode(region.start_key)))
                if not (reached := region.end_key):
                    break
            else:
                gaps.append(KeyRange(decode(reached), b""))
        return KeySet.of(gaps).within(keys)

    def scan(self, keys: KeyRange, limit: int) -> tuple[list[tuple[bytes, bytes]], bytes]:
        """Return up to `limit` pairs of `scannable` keys of one Region, and where those end."""
        return self.checksums.scan(self._client_for(keys.start_key), keys, limit)

    def has_any(self, keys: Sequence[bytes]) -> bool:
        """Return whether any of the ascending `keys` has a value."""
        return any(
            self.checksums.has_any(e, list(own)) for e, own in groupby(keys, self._client_for)
        )

    def changes_since(self, start_ts: int) -> PacedFinder:
        """Return a client for the totals of later commits, which shares the checksums' pace."""

        def clear_locks(start: bytes, end: bytes) -> None:
            if self._access.resolves_locks:
                LockResolver(self._stores, self._stores.bypassed).resolve(start, end, self._ts)

        return PacedFinder(self._stores, start_ts, self._ts, clear_locks, self.checksums.turn)

    def tables_with(self, keys: KeySet) -> Iterator[tuple[str, KeySet]]:
        """Yield the name of each table that may have any of `keys`, with those keys."""
        for prefix in self._prefixes:
            schemas = schemas_in(self._records, prefix)
            for table in schemas.all_tables():
                if own := keys & keys_of_ids(table.physical_ids, keyspace=prefix):
                    yield table.full_name, own
            if schemas.databases and (
                own := keys.within(KeyRange(prefix + META, prefix + META_END))
            ):
                yield "TiDB's metadata", own

    def _records(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        for pair in pairs_of(pages_at(self._client_for(start), self._ts, start, end)):
            self._check()
            yield pair

    def _client_for(self, key: bytes) -> StoreClient:
        return self._stores if key.startswith(b"x") else self._v1
