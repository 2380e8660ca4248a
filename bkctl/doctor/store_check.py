"""Open one store as a rescue would, and record its identity and its corrupt or missing files."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.tso import parse_timestamp
from bkctl.doctor.data_share import SizeProfile, size_profile
from bkctl.errors import (
    AccessError,
    BkctlError,
    CancelledError,
    CorruptionError,
    DamagedStoreError,
    ShortageError,
    UnsupportedStoreError,
    WorkerDiedError,
)
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, split_versioned
from bkctl.process.host.host_errors import read_failure
from bkctl.raft.raft_apply.replica_status import ReplicaStatus
from bkctl.raft.salvaged_stores import SalvagedStores
from bkctl.regions.local_state import parse_region_record, parse_region_state_key
from bkctl.source.model.scope import Scope
from bkctl.source.planning_steps import assign
from bkctl.source.stores import open_salvaged
from bkctl.store.datadir.last_write import last_write
from bkctl.store.datadir.layout import is_in_use
from bkctl.store.datadir.store_ident import API_V2, StoreIdent
from bkctl.store.datadir.tikv_config import read_tikv_config
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.snapshot.damaged_files import TRANSACTION_FAMILIES

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore
    from bkctl.store.datadir.tikv_config import TikvConfig

_RAW_V2 = DATA_PREFIX + b"r", DATA_PREFIX + b"s"


class ClusterFacts(Struct, frozen=True):
    """The information about its cluster that one store has recorded.

    - `highest_id`: the highest Region, peer or store ID in the store's records, including
      tombstones, and in its unapplied Raft entries. It is 0 if the store has no Region record.
    - `voters`: the IDs of the stores with voters of this store's Regions.
    - `pd_endpoints`, `tls_files`: as in `TikvConfig`.
    """

    highest_id: int = 0
    voters: frozenset[int] = frozenset()
    pd_endpoints: tuple[str, ...] = ()
    tls_files: tuple[str, ...] = ()


def cluster_facts(source: OpenStore, config: TikvConfig | None) -> ClusterFacts:
    """Read the information about the cluster from an open store and TiKV's saved configuration."""
    highest = max(_region_and_peer_ids(source), default=0)
    return ClusterFacts(
        highest and max(highest, source.ident.store_id),
        frozenset(
            store_id
            for status in source.replica_statuses
            if not status.is_gone
            for store_id in (*status.voters, *status.outgoing)
        ),
        () if config is None else config.pd_endpoints,
        () if config is None else config.tls_files,
    )


def _region_and_peer_ids(source: OpenStore) -> Iterator[int]:
    for status in source.replica_statuses:
        yield from (status.region_id, status.unapplied_id, *(status.merge_target or ())[:1])
        for pair in status.peer_ids:
            yield from pair
    if source.replica_statuses or not source.has_region_records():
        return
    for key, value in source.region_records():  # The store is read without its Raft log.
        if (region_id := parse_region_state_key(key)) is not None:
            yield region_id
            for peer in parse_region_record(region_id, value)[1].peers:
                yield from (peer.id, peer.store_id)


class StoreCheck(Struct, frozen=True):
    """The findings for one store.

    - `options`: where the store is, as the user specified it.
    - `written_at`: the last write to its files in Unix seconds, or 0 if unknown.
    - `error`: why the store cannot be opened, or "" if it can.
    - `is_denied`: whether that is for lack of permission, so that the store may be intact.
    - `is_corrupt`: whether that is because of damage, and not of a wrong path, key or format.
    - `needs_rebuild`: whether it opens only with `--recovery rebuild`.
    - `has_lost_records`: whether write or lock records are lost, so that `--recovery rebuild` may
      save more rows.
    - `damage`: a message for each corrupt or missing file that costs this store some data.
    - `repairs`: a message for each such file that costs it nothing.
    - `replicas`: the number of Region replicas that have data.
    - `has_peers`: whether any of them has voters on other stores.
    - `has_regions`: whether the store has Region metadata.
    - `has_transactions`, `has_raw_pairs`: the kinds of data in the store.
    - `sizes`: how its data is spread over the keys.
    - `cluster`: what it knows about its cluster.
    - `statuses`: its replicas, until the stores' histories have been compared.
    - `is_outdated`: whether an unsafe recovery has removed it from the cluster.
    - `is_reachable`: whether its host answers.
    """

    options: SourceOptions
    written_at: float
    is_running: bool
    error: str = ""
    is_denied: bool = False
    is_corrupt: bool = False
    ident: StoreIdent | None = None
    needs_rebuild: bool = False
    has_lost_records: bool = False
    damage: tuple[str, ...] = ()
    repairs: tuple[str, ...] = ()
    replicas: int = 0
    is_encrypted: bool = False
    has_peers: bool = False
    has_regions: bool = False
    has_transactions: bool = False
    has_raw_pairs: bool = False
    sizes: SizeProfile = SizeProfile()
    cluster: ClusterFacts = ClusterFacts()
    statuses: tuple[ReplicaStatus, ...] = ()
    is_outdated: bool = False
    is_reachable: bool = True

    @property
    def state(self) -> str:
        """One of `ok`, `damaged`, `unreadable` and `outdated`."""
        if self.is_outdated:
            return "outdated"
        if self.error:
            return "unreadable"
        return "damaged" if self.damage or self.repairs or self.needs_rebuild else "ok"


def check_store(options: SourceOptions, is_cancelled: Callable[[], bool]) -> StoreCheck:
    """Check every file of a store; a store that cannot be opened is a finding, not an error.

    The store is opened a second time only to learn whether rebuilding its MANIFEST helps. Raise
    ShortageError or WorkerDiedError if this host cannot finish the check.
    """
    seen = StoreCheck(options, 0.0, False)
    error, is_corrupt = "", False
    for rebuilds in (False, True):
        try:
            seen = StoreCheck(options, last_write(options.path), is_in_use(options.path))
            with open_salvaged([replace(options, rebuilds=rebuilds)], is_cancelled) as stores:
                return _inspect(replace(seen, needs_rebuild=rebuilds), stores, is_cancelled)
        except (CancelledError, ShortageError, UnsupportedStoreError, WorkerDiedError):
            raise
        except AccessError as e:
            return replace(seen, error=str(e), is_denied=True)
        except PermissionError as e:
            denial = read_failure(f"{e.filename or options.path}:", e)
            return replace(seen, error=str(denial), is_denied=True)
        except BkctlError as e:
            error = str(e)
            is_corrupt |= isinstance(e, CorruptionError | DamagedStoreError)
    return replace(seen, error=error, is_corrupt=is_corrupt)


def _inspect(
    seen: StoreCheck, stores: SalvagedStores, is_cancelled: Callable[[], bool]
) -> StoreCheck:
    source = stores.own[0]
    has_transactions = any(_data_bounds(source, "write"))
    has_raw_pairs = _has_raw_pairs(source, has_transactions)
    scope = Scope(parse_timestamp("now"), is_raw=has_raw_pairs and not has_transactions)
    scope = scope.of_version(source.ident.api_version)
    found = assign(stores, scope, is_cancelled).stores[0]
    damage = (*found.faults, *(each.reason for each in (*found.lost, *found.uncertain)))
    replicas = [each for each in source.replica_statuses if each.has_data]
    return replace(
        seen,
        is_running=source.is_live,
        ident=source.ident,
        has_lost_records=any(each.family in TRANSACTION_FAMILIES for each in source.lost),
        damage=tuple(dict.fromkeys(damage)),
        repairs=tuple(dict.fromkeys(found.repairs)),
        replicas=len(replicas),
        is_encrypted=source.is_encrypted,
        has_peers=any(set(each.voters) - {source.ident.store_id} for each in replicas),
        has_regions=source.has_region_records(),
        has_transactions=has_transactions,
        has_raw_pairs=has_raw_pairs,
        sizes=size_profile(source, has_plain_keys=scope.has_plain_keys),
        cluster=cluster_facts(source, read_tikv_config(source.path, repairs=[])),
        statuses=source.replica_statuses,
    )


def _data_bounds(source: Source, family: str) -> Iterator[tuple[bytes, bytes]]:
    """Yield (first key, last key) of each SST file and lost key range in a column family.

    Files and ranges without user data are skipped.
    """
    files = ((f.smallest_key, f.largest_key) for f in source.live_files() if f.family == family)
    lost = ((each.lower, each.upper) for each in source.lost if each.family == family)
    return (keys for keys in (*files, *lost) if keys[1] >= DATA_PREFIX and keys[0] < DATA_END)


def _has_raw_pairs(source: Source, has_transactions: bool) -> bool:
    if source.ident.api_version == API_V2:
        start, end = _RAW_V2
        return any(last >= start and first < end for first, last in _data_bounds(source, "default"))
    if "write" not in source.families:
        return True
    # Both kinds share the default column family. The form of the keys tells RawKV data from the
    # values of a transactional store that has lost its write column family.
    return not has_transactions and any(
        not _is_versioned(file.largest_key)
        for file in source.live_files()
        if file.family == "default" and file.largest_key >= DATA_PREFIX
    )


def _is_versioned(data_key: bytes) -> bool:
    try:
        split_versioned(data_key)
    except CorruptionError:
        return False
    return True
