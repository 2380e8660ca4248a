"""The process that pins a store's raft log and applies it to the view of its kv store.

What is in either may make RocksDB crash, or be made to take memory: it is not the process that has
to tell of it. Requests come in this order, ApplyLog any number of times, each other one once:

    PinLog     the log's files are opened; it has them as they are now
    ReadLog    the write-ahead logs are replayed, and the raft log is read through; if asked for,
               the store's StoreIdent comes back, and the status of each region, in batches
    ApplyLog   the raft log is applied, as far as asked for; the statuses come back
    Finish     all of it is made to last
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct, field

from bkctl.cluster.raft_apply.apply import Applier, ApplyProgress, HowFar
from bkctl.cluster.raft_apply.log_position import LogPosition, find_stand
from bkctl.cluster.raft_apply.replica import RAFT_INIT_LOG_INDEX, TOMBSTONE, Replica
from bkctl.cluster.raft_apply.replica_status import ReplicaStatus, status_of_replica
from bkctl.cluster.raft_apply.stored_replicas import Replicas
from bkctl.cluster.raft_log.engine import PinnedRaftEngine
from bkctl.cluster.raft_log.locate import EnginePlace, RocksPlace
from bkctl.cluster.raft_log.log import PinnedRaftLog, RaftLog, StoreKey
from bkctl.cluster.raft_log.log_file import LogFileReader, OpenFile, PlainFile
from bkctl.cluster.raft_log.rocksdb import PinnedRaftRocks
from bkctl.codec.proto import metapb_pb2, raft_serverpb_pb2
from bkctl.errors import CorruptionError, SourceError, StorageError
from bkctl.store.datadir.layout import locate
from bkctl.store.datadir.memfd import memory_folder
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.datadir.store_ident import IDENT_KEY, StoreIdent, parse_store_ident

if TYPE_CHECKING:
    from bkctl.cluster.raft_apply.kv import KvStore
    from bkctl.process.folders import PrivateFolder
    from bkctl.store.encryption.dictionary import AtRest, AtRestPlace

_BATCH = 1024
# Room in memory for a copy of the log of an encrypted store that is running.
_COPY_BYTES = 64 << 20


class PinLog(Struct, frozen=True):
    """Asks to pin the log at `place`; see `pin_raft_log`. `at_rest` is for encrypted files."""

    place: EnginePlace | RocksPlace
    folder: Path
    is_live: bool
    point_in_time: bool
    at_rest: AtRestPlace | None = None


class ReadLog(Struct, frozen=True):
    """Asks to read it, for the RocksDB in `folder`, of the store in `source`.

    `imports` is where the store keeps SST files that are to be ingested. With `salvages`, the
    store's identity may be lost: it is `store_id` then, if that is given.
    """

    folder: Path
    source: Path
    imports: Path
    tells: bool
    salvages: bool = False
    store_id: int | None = None


class ApplyLog(Struct, frozen=True):
    """Asks to apply it: logs that are `decided` to their ends, others by `mode`.

    `decided` has by region's id the conf_ver of the peers who decide. Once a log makes it greater,
    it is others' turn to.
    """

    mode: RaftLogMode
    decided: Mapping[int, int] = field(default_factory=dict)


class Finish(Struct, frozen=True):
    """Asks to write everything down."""


class Applying:
    """What the process does."""

    def __init__(self) -> None:
        self._pinned: PinnedRaftLog | None = None
        self._read: _Read | None = None
        self._at_rest: AtRest | None = None
        self._memory: PrivateFolder | None = None

    def __call__(self, request: PinLog | ReadLog | ApplyLog | Finish) -> Iterator[Any]:
        """Do what is asked for; see the requests."""
        if isinstance(request, PinLog):
            self._pinned = self._pin(request)
        elif isinstance(request, ReadLog):
            assert self._pinned is not None
            self._read = _Read(request, self._pinned, self._at_rest)
            if request.tells:
                yield self._read.ident
                yield from _in_batches(self._read.survey())
        elif isinstance(request, ApplyLog):
            assert self._read is not None
            yield from _in_batches(self._read.apply(request))
        else:
            assert self._read is not None
            assert self._pinned is not None
            self._read.kv.finish()
            self._pinned.close()
            if self._memory is not None:
                self._memory.close()

    def _pin(self, request: PinLog) -> PinnedRaftLog:
        folder = request.folder
        opened: OpenFile = PlainFile
        if request.at_rest is not None:
            from bkctl.store.encryption.dictionary import AtRest

            place = request.at_rest
            # Its warnings were given by who opened the store.
            self._at_rest = AtRest(
                place.folder, place.db_dir, place.master_key, lambda message: None
            )
            opened = functools.partial(_open_encrypted, self._at_rest)
            if request.is_live:
                self._memory = memory_folder(folder.parent, _COPY_BYTES)
                folder = self._memory.path
        return pin_raft_log(
            request.place,
            folder,
            is_live=request.is_live,
            point_in_time=request.point_in_time,
            open_file=opened,
        )


def pin_raft_log(
    place: EnginePlace | RocksPlace,
    folder: Path,
    *,
    is_live: bool,
    point_in_time: bool = False,
    open_file: OpenFile = PlainFile,
) -> PinnedRaftLog:
    """Pin the raft log at `place` as it is now, after the kv store: it has what that lacks.

    `folder` is a private one, for temporary files; `is_live` is whether a process has the store
    open. `point_in_time` takes what lies before a damage at the log's end, as TiKV would.
    `open_file` opens raft-engine's files. Raises SourceError for what cannot be read,
    CorruptionError for what is missing or damaged, StorageError where `folder` has no room.
    """
    if isinstance(place, EnginePlace):
        return PinnedRaftEngine(
            place.folders,
            copy_to=folder if is_live else None,
            point_in_time=point_in_time,
            open_file=open_file,
        )
    layout = locate(place.path, place.wal_dir)
    if open_file is not PlainFile or layout.at_rest is not None:
        raise SourceError(
            f"{place.path}: the raft log of a store that is encrypted at rest is in a RocksDB, "
            "which bkctl reads only plain; --raft-log ignore takes what the kv store has"
        )
    return PinnedRaftRocks(layout, folder, point_in_time=point_in_time)


def _open_encrypted(at_rest: AtRest, path: Path) -> LogFileReader:
    """Open a file of raft-engine's that may be encrypted; OSError where it is gone."""
    try:
        return at_rest.open(path)
    except StorageError:
        path.stat()
        raise


class _Read:
    """A raft log that is read, and the kv store that it is for."""

    def __init__(self, request: ReadLog, pinned: PinnedRaftLog, at_rest: AtRest | None) -> None:
        self.kv = _open_kv(request, at_rest)
        self._imports = request.imports
        self.ident = _ident(self.kv, request)
        self._log = pinned.read(self._replicas().applied)
        _check_same_store(self._log, self.ident, request.source)

    def _replicas(self) -> Replicas:
        return Replicas(self.kv, self.ident.store_id)

    def survey(self) -> Iterator[ApplyProgress]:
        """What each region is by the kv store, and where it stands; nothing is applied."""
        seen: set[int] = set()
        for replica in self._replicas().at_first():
            seen.add(replica.region.id)
            yield self._position(replica) if replica.has_log else ApplyProgress(replica)
        for region_id in self._log.region_ids():
            if region_id not in seen:
                # The kv store has nothing of it yet: a split is to come.
                region = metapb_pb2.Region(id=region_id)
                progress = self._position(Replica(region, self.ident.store_id))
                where = progress.log_position
                if where is None or where.last_index > RAFT_INIT_LOG_INDEX:
                    yield progress

    def _position(self, replica: Replica) -> ApplyProgress:
        try:
            return ApplyProgress(replica, find_stand(replica, self._log))
        except CorruptionError as e:
            return ApplyProgress(replica, trouble=e)

    def apply(self, request: ApplyLog) -> Iterator[ApplyProgress]:
        """Apply as far as asked for."""
        find = functools.partial(_find_sst, self._imports)
        passes = tuple(_deciding(usual, request.decided) for usual in _PASSES[request.mode])
        return Applier(self.kv, self._log, self._replicas(), passes, find).apply_all()


def _deciding(usual: HowFar, decided: Mapping[int, int]) -> HowFar:
    """As far as `usual` says, but for those regions of which all of the log is decided."""

    def how_far(replica: Replica, log_position: LogPosition) -> int:
        region = replica.region
        is_decided = region.region_epoch.conf_ver <= decided.get(region.id, -1)
        return log_position.last_index if is_decided else usual(replica, log_position)

    return how_far


def _open_kv(request: ReadLog, at_rest: AtRest | None) -> KvStore:
    if at_rest is None:
        from bkctl.cluster.raft_apply.rocks_kv import RocksKv

        return RocksKv(request.folder, request.source)
    from bkctl.cluster.raft_apply.encrypted_kv import EncryptedKv

    return EncryptedKv(request.folder, request.source, at_rest.open)


def _in_batches(found: Iterator[ApplyProgress]) -> Iterator[tuple[ReplicaStatus, ...]]:
    while batch := tuple(map(status_of_replica, islice(found, _BATCH))):
        yield batch


def _ident(kv: KvStore, request: ReadLog) -> StoreIdent:
    record = next(kv.records("default", IDENT_KEY, IDENT_KEY + b"\0"), None)
    if record is not None:
        return parse_store_ident(record[1], request.source)
    return _restored_ident(kv, request) if request.salvages else StoreIdent()


def _restored_ident(kv: KvStore, request: ReadLog) -> StoreIdent:
    """Put the record back, as far as the store's regions tell it; the cluster's id is lost.

    Each region has a peer on the store. Where that is true of several, it has to be given which of
    them it is: CorruptionError without it.
    """
    replicas = (each for each in Replicas(kv, 0).at_first() if each.state != TOMBSTONE)
    stores = ({peer.store_id for peer in replica.region.peers} for replica in replicas)
    found = functools.reduce(set.intersection, stores, next(stores, set()))
    store_id = request.store_id or (found.pop() if len(found) == 1 else 0)
    if not store_id:
        either = ", ".join(map(str, sorted(found)[:8])) or "none its regions tell"
        raise CorruptionError(
            f"{request.source}: which store this is stood in a damaged file; say it with "
            f"--store-id (by its regions: {either})"
        )
    record = raft_serverpb_pb2.StoreIdent(store_id=store_id)
    kv.put("default", IDENT_KEY, record.SerializeToString())
    return StoreIdent(store_id=store_id)


def _check_same_store(log: RaftLog, own: StoreIdent, source: Path) -> None:
    value = log.store_value(StoreKey.IDENT)
    if value is None:
        return
    other = parse_store_ident(value, log.path)
    if (other.cluster_id, other.store_id) != (own.cluster_id, own.store_id):
        raise CorruptionError(
            f"{log.path}: the raft log is of store {other.store_id} of cluster {other.cluster_id}, "
            f"{source} of store {own.store_id} of cluster {own.cluster_id}"
        )


def _find_sst(imports: Path, name: str) -> Path | None:
    path = imports / name
    return path if path.is_file() else None


def _committed(replica: Replica, log_position: LogPosition) -> int:
    # Nobody can outvote it: what its log has will be committed.
    return log_position.last_index if replica.is_sole_voter else log_position.commit


def _everything(replica: Replica, log_position: LogPosition) -> int:
    return log_position.last_index


_PASSES: dict[RaftLogMode, tuple[HowFar, ...]] = {
    RaftLogMode.COMMITTED: (_committed,),
    RaftLogMode.ALL: (_committed, _everything),
}
