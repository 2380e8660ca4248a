"""Implements the subprocess that snapshots a store's Raft log and applies it to the store snapshot.

Corrupt data could crash RocksDB or exhaust memory, so this runs apart from the process that must
report the failure. Requests arrive in this order, each once except for the loans and
ApplyLog. Those in parentheses are used only for a rescue or a comparison of replicas:

    PinLog     open the Raft log's files, which fixes their current state
    RenewPin   for a running store: move that state to just after the KV store's snapshot
    ReadAhead  start reading Raft Engine's files in the background
    (LoseLog)  instead of PinLog: the store has no Raft log
    (NoteGap)  read the Regions' states from before a gap in the WAL
    (RecallGap) instead of NoteGap: an earlier snapshot has filled the gap
    (NeedsLog) replay the WAL, and return whether the store ever applied a Raft entry
    ReadLog    replay the WAL and read the Raft log; on request, return the StoreIdent and then
               the status of each Region, in batches
    (SettleGap) flush the writes that have filled the gap, for later snapshots
    (TellDamage) return the damage to the Raft log, and the keys that a WAL gap still affects
    (TellEnds, LendEntries, BorrowEntries)  exchange entries with other stores;
               ReadLog then follows again
    ApplyLog   apply the Raft log as far as requested, and return the statuses
    Finish     flush all changes to SST files

If the cluster has proved the replicas to be current, there are only ReadRecords and Finish.
"""

from __future__ import annotations

import contextlib
import functools
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct, msgpack

from bkctl.codec.proto import metapb_pb2, raft_serverpb_pb2
from bkctl.errors import CorruptionError, SourceError, StoreReadError
from bkctl.keys import KeyRange, KeySet
from bkctl.process import heartbeat
from bkctl.process.files.reads import is_file
from bkctl.process.folders import temp_file_errors
from bkctl.process.host import priority
from bkctl.process.threads import Threads
from bkctl.raft.raft_apply.apply import Applier, ApplyLimit, ApplyProgress
from bkctl.raft.raft_apply.log_position import LogPosition, find_log_position
from bkctl.raft.raft_apply.replica import RAFT_INIT_LOG_INDEX, TOMBSTONE, Replica
from bkctl.raft.raft_apply.replica_status import ReplicaStatus, status_of_replica
from bkctl.raft.raft_apply.requests import (
    ApplyLog,
    BorrowEntries,
    Finish,
    LendEntries,
    LoseLog,
    NeedsLog,
    NoteGap,
    PinLog,
    ReadLog,
    ReadLogAhead,
    ReadRecords,
    RecallGap,
    RenewPin,
    SettleGap,
    TellDamage,
    TellEnds,
)
from bkctl.raft.raft_apply.rescued_log import LogDoubts, return_unusable_entries
from bkctl.raft.raft_apply.stored_replicas import APPLY_START, RAFT, STATE_END, Replicas
from bkctl.raft.raft_apply.wal_refill import FilledGap, Refill, applied_indexes, replicas_in
from bkctl.raft.raft_log.borrowed import BorrowedLog
from bkctl.raft.raft_log.excerpt import ExcerptLog, LogEnd, excerpts_of, log_ends
from bkctl.raft.raft_log.files.log_reads import LogReads
from bkctl.raft.raft_log.locate import EnginePlace
from bkctl.raft.raft_log.log import PinnedRaftLog, RaftLog, StoreKey
from bkctl.raft.raft_log.pin import pin_raft_log
from bkctl.raft.raft_log.salvage import SalvagedLog, lost_log, salvage_log
from bkctl.store.datadir.memfd import memory_folder
from bkctl.store.datadir.raft_log_mode import RaftLogMode
from bkctl.store.datadir.store_ident import IDENT_KEY, StoreIdent, parse_store_ident

if TYPE_CHECKING:
    from bkctl.raft.raft_apply.kv import KvStore
    from bkctl.store.encryption.dictionary import AtRest, AtRestPlace

_BATCH = 1024
# Memory for a copy of the Raft log of a running, encrypted store.
_COPY_BYTES = 64 << 20


_Preparation = PinLog | RenewPin | ReadLogAhead | LoseLog | NoteGap | RecallGap
_Loan = TellEnds | LendEntries | BorrowEntries
_Reading = NeedsLog | ReadRecords | ReadLog | SettleGap | TellDamage
_Request = _Preparation | _Loan | _Reading | ApplyLog | Finish


class _PinnedLog(Struct, frozen=True):
    """The open files of a Raft log, or the reason why there are none."""

    path: Path
    files: PinnedRaftLog | None
    damage: str = ""

    def salvage(self, keep_from: Mapping[int, int]) -> SalvagedLog:
        if self.files is None:
            return lost_log(self.path, self.damage)
        return salvage_log(self.files, keep_from, self.path)


class ApplyHandler:
    """The request handler of the subprocess that applies the Raft log."""

    def __init__(self) -> None:
        self._pinned: _PinnedLog | None = None
        self._ends: Mapping[int, LogEnd] = {}
        self._lent: RaftLog | None = None
        self._borrowed: dict[str, ExcerptLog] = {}
        self._gap: dict[bytes, bytes] | FilledGap | None = None
        self._kv: KvStore | None = None
        self._read: _OpenLog | None = None
        self._at_rest: AtRest | None = None
        self._resources = contextlib.ExitStack()
        self._reading_ahead: Future[None] | None = None

    def __call__(self, request: _Request) -> Iterator[Any]:
        """Handle one request from the parent process, and yield the replies."""
        if isinstance(request, _Preparation):
            self._prepare(request)
        elif isinstance(request, _Loan):
            yield from self._loan(request)
        elif isinstance(request, NeedsLog):
            applied = Replicas(self._open(request.read), 0).applied
            yield max(applied.values(), default=0) > RAFT_INIT_LOG_INDEX
        elif isinstance(request, ReadRecords):
            self._at_rest = _open_keys(request.at_rest)
            kv = self._open(request.read)
            yield (ident := _ident(kv, request.read))
            yield from _in_batches(map(ApplyProgress, Replicas(kv, ident.store_id).at_first()))
        elif isinstance(request, ReadLog):
            assert self._pinned is not None
            if self._reading_ahead is not None:
                heartbeat.result_of(self._reading_ahead)
            kv = self._open(request)
            if self._read is None:
                self._read = _OpenLog(request, kv, self._pinned, self._gap)
            self._read.borrow(list(self._borrowed.values()))
            if request.reports_replicas:
                yield self._read.ident
                yield from _in_batches(self._read.survey())
        elif isinstance(request, SettleGap):
            assert self._read is not None
            self._read.kv.flush()
            yield msgpack.encode(self._read.filled)
        elif isinstance(request, TellDamage):
            assert self._read is not None
            yield self._read.log_damage
            yield self._read.unfilled
        elif isinstance(request, ApplyLog):
            assert self._read is not None
            yield from _in_batches(self._read.apply(request))
        else:
            assert self._kv is not None
            self._kv.finish()
            self._resources.close()

    def _prepare(self, request: _Preparation) -> None:
        if isinstance(request, PinLog):
            self._at_rest = _open_keys(request.at_rest)
            self._pinned = self._pin(request, self._at_rest)
        elif isinstance(request, RenewPin):
            self._renew_pin(request.pin)
        elif isinstance(request, ReadLogAhead):
            self._read_ahead(request.pin)
        elif isinstance(request, RecallGap):
            self._gap = msgpack.decode(request.note, type=FilledGap | None)
        elif isinstance(request, LoseLog):
            self._at_rest = _open_keys(request.at_rest)
            damage = (
                f"{request.path}: the store's Raft log is missing (if it is elsewhere, specify "
                "--raft-dir)"
            )
            self._pinned = _PinnedLog(request.path, None, damage)
        else:
            from bkctl.raft.raft_apply.before_gap import records_before

            # Without the records, the gap is not filled, and all keys stay uncertain.
            with contextlib.suppress(CorruptionError):
                self._gap = records_before(request.folder, request.source, request.start)

    def _loan(self, request: _Loan) -> Iterator[Any]:
        assert self._read is not None
        if isinstance(request, TellEnds):
            yield self._read.ident.store_id
            self._ends = self._read.ends()
            yield self._ends
        elif isinstance(request, LendEntries):
            if self._lent is None:
                self._lent = self._pin(request.pin, self._at_rest).salvage(request.keep_from).log
            yield from excerpts_of(self._lent, request.wanted, self._ends)
        else:
            from bkctl.codec.encryption.cipher import random_cipher

            with temp_file_errors(request.folder):
                if request.lender not in self._borrowed:
                    self._borrowed[request.lender] = ExcerptLog(
                        Path(request.lender),
                        self._resources.enter_context(tempfile.TemporaryFile(dir=request.folder)),  # noqa: SIM115
                        None if self._at_rest is None else random_cipher(),
                    )
                self._borrowed[request.lender].add(request.excerpts)

    def _open(self, request: ReadLog) -> KvStore:
        if self._kv is None:
            self._kv = _open_kv(request, self._at_rest)
        return self._kv

    def _renew_pin(self, request: PinLog) -> None:
        pinned = self._pinned
        assert pinned is not None
        if pinned.files is None:
            return
        try:
            pinned.files.renew()
        except (CorruptionError, SourceError, StoreReadError) as e:
            if not request.salvages:
                raise
            self._pinned = _PinnedLog(pinned.path, None, str(e))

    def _read_ahead(self, request: PinLog) -> None:
        pinned = self._pinned
        assert pinned is not None
        if pinned.files is None:
            return
        if request.reads.policy.is_low_priority:
            priority.lower()
        # In a thread, because the parent process must go on to copy the WAL.
        thread = self._resources.enter_context(Threads(1))
        self._reading_ahead = thread.submit(pinned.files.read_ahead)

    def _pin(self, request: PinLog, at_rest: AtRest | None) -> _PinnedLog:
        folder = request.folder
        if at_rest is not None and request.is_live and isinstance(request.place, EnginePlace):
            folder = self._resources.enter_context(memory_folder(folder.parent, _COPY_BYTES))
        try:
            files = pin_raft_log(
                request.place,
                folder,
                is_live=request.is_live,
                point_in_time=request.point_in_time and not request.salvages,
                at_rest=at_rest,
                reads=LogReads(request.reads),
                is_early=request.is_early,
                cache=request.cache,
            )
        except (CorruptionError, SourceError, StoreReadError) as e:
            if not request.salvages:
                raise
            return _PinnedLog(request.path, None, str(e))
        return _PinnedLog(request.path, self._resources.enter_context(files))


def _open_keys(place: AtRestPlace | None) -> AtRest | None:
    if place is None:
        return None
    from bkctl.store.encryption.dictionary import AtRest

    # The process that opened the store has already reported these warnings.
    return AtRest(
        place.folder,
        place.db_dir,
        place.master_key,
        lambda message: None,
        repairs=[] if place.salvages else None,
    )


class _OpenLog:
    """An open Raft log and the KV store to apply it to.

    A gap is a part of the WAL that was lost to corruption. It is filled by applying Raft entries
    again. `gap` has the Region records from before it, or says how it was filled.
    """

    def __init__(
        self,
        request: ReadLog,
        kv: KvStore,
        pinned: _PinnedLog,
        gap: Mapping[bytes, bytes] | FilledGap | None,
    ) -> None:
        self.kv = kv
        self._find_sst = functools.partial(_find_sst, request.imports)
        self.ident = _ident(self.kv, request)
        self._doubts: LogDoubts | None = None
        self.filled: FilledGap | None = None
        replicas = self._surveyed = self._replicas()
        keep_from = replicas.applied
        if isinstance(gap, FilledGap):
            replicas = replicas_in(gap.records, self.ident.store_id)
            self.filled, keep_from = gap, gap.keep_from
        elif gap is not None:
            keep_from = applied_indexes(gap)
        self._applied = replicas.applied
        if request.salvages:
            salvaged = pinned.salvage(keep_from)
            self._log = salvaged.log
            self._doubts = LogDoubts(salvaged, replicas.at_first())
        else:
            assert pinned.files is not None
            terms = None if request.borrows else replicas.applied_terms
            self._log = pinned.files.read(keep_from, terms)
        _check_same_store(self._log, self.ident, request.source)
        self._locate = find_log_position if self._doubts is None else self._doubts.position
        if isinstance(gap, Mapping) and self._doubts is not None:
            records = dict(kv.records(RAFT, APPLY_START, STATE_END))
            refill = Refill(kv, self.ident.store_id, self._log, self._doubts, self._find_sst)
            unfilled = [(each.start_key, each.end_key) for each in refill.run(gap).ranges]
            self.filled = FilledGap(keep_from, records, unfilled)

    @property
    def unfilled(self) -> KeySet | None:
        """The keys that a gap in the WAL still affects, or None without an attempt to fill one."""
        if self.filled is None:
            return None
        return KeySet.of(KeyRange(*each) for each in self.filled.unfilled)

    def borrow(self, others: Sequence[RaftLog]) -> None:
        """Add newer entries from other stores' Raft logs; call this before applying any entry."""
        if others:
            self._log = BorrowedLog(self._log, others, self._applied)

    def ends(self) -> dict[int, LogEnd]:
        """Return the end of each Region's log, by Region ID."""
        replicas = {
            each.region.id: LogEnd(
                applied=each.applied, stores=tuple(peer.store_id for peer in each.region.peers)
            )
            for each in self._surveyed.at_first()
            if each.has_log
        }
        return log_ends(self._log, replicas)

    @property
    def log_damage(self) -> str:
        """A description of the damage to the store's own Raft log, or "" if there is none."""
        return "" if self._doubts is None else self._doubts.damage

    def _replicas(self) -> Replicas:
        return Replicas(self.kv, self.ident.store_id)

    def survey(self) -> Iterator[ApplyProgress]:
        """Yield each Region's current state and Raft indexes, without applying any log entries."""
        seen: set[int] = set()
        for replica in self._surveyed.at_first():
            seen.add(replica.region.id)
            yield self._position(replica) if replica.has_log else ApplyProgress(replica)
        for region_id in self._log.region_ids():
            if region_id not in seen:
                # The KV store has no record of this Region yet; an unapplied split creates it.
                region = metapb_pb2.Region(id=region_id)
                progress = self._position(Replica(region, self.ident.store_id))
                where = progress.log_position
                if where is None or where.last_index > RAFT_INIT_LOG_INDEX:
                    yield progress

    def _position(self, replica: Replica) -> ApplyProgress:
        try:
            return self._judged(ApplyProgress(replica, self._locate(replica, self._log)))
        except CorruptionError as e:
            return ApplyProgress(replica, trouble=e)

    def _judged(self, progress: ApplyProgress) -> ApplyProgress:
        """Adjust the error in a Region's replay result `progress`, and return `progress`.

        An error caused by a Raft entry copied from another store is cleared. An error is set if
        this store's own Raft log may be incomplete.
        """
        if isinstance(self._log, BorrowedLog):
            return_unusable_entries(progress, self._log)
        if self._doubts is not None:
            self._doubts.mark(progress)
        return progress

    def apply(self, request: ApplyLog) -> Iterator[ApplyProgress]:
        """Apply the Raft log as far as requested, and yield each Region's progress."""
        passes = tuple(
            _with_decided_regions(usual, request.decided) for usual in _PASSES[request.mode]
        )
        applier = Applier(
            self.kv, self._log, self._replicas(), passes, self._find_sst, self._locate
        )
        return map(self._judged, applier.apply_all())


def _with_decided_regions(usual: ApplyLimit, decided: Mapping[int, int]) -> ApplyLimit:
    """Wrap `usual`, a function that returns the Raft index up to which to apply a replica's log.

    The wrapper returns the log's last index for the Regions in `decided`, and calls `usual` for all
    others. `decided` maps a Region ID to a conf_ver. Once the Region's conf_ver exceeds that value,
    the Region is treated like all others.
    """

    def apply_limit(replica: Replica, log_position: LogPosition) -> int:
        region = replica.region
        is_decided = region.region_epoch.conf_ver <= decided.get(region.id, -1)
        return log_position.last_index if is_decided else usual(replica, log_position)

    return apply_limit


def _open_kv(request: ReadLog, at_rest: AtRest | None) -> KvStore:
    if at_rest is None:
        from bkctl.raft.raft_apply.rocks_kv import RocksKv

        return RocksKv(request.folder, request.source)
    from bkctl.raft.raft_apply.encrypted_kv import EncryptedKv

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
    """Rebuild a store's lost identity record (StoreIdent) from its Region records.

    The store ID is that of the only store on which every Region has a peer. Raise CorruptionError
    if that is ambiguous and no store ID was specified. The cluster ID cannot be recovered.
    """
    replicas = (each for each in Replicas(kv, 0).at_first() if each.state != TOMBSTONE)
    stores = ({peer.store_id for peer in replica.region.peers} for replica in replicas)
    found = functools.reduce(set.intersection, stores, next(stores, set()))
    store_id = request.store_id or (found.pop() if len(found) == 1 else 0)
    if not store_id:
        candidates = ", ".join(map(str, sorted(found)[:8])) or "none"
        raise CorruptionError(
            f"{request.source}: cannot determine the store ID, because its record was in a "
            "corrupt file",
            remedy=f"specify it with --store-id (candidates from the store's Regions: "
            f"{candidates})",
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
            f"{log.path}: the Raft log belongs to store {other.store_id} of cluster "
            f"{other.cluster_id}, but {source} is store {own.store_id} of cluster {own.cluster_id}",
            remedy="specify this store's own Raft log with --raft-dir",
        )


def _find_sst(imports: Path, name: str) -> Path | None:
    path = imports / name
    return path if is_file(path) else None


def _committed(replica: Replica, log_position: LogPosition) -> int:
    # A sole voter cannot be outvoted, so every entry in its log will be committed.
    return log_position.last_index if replica.is_sole_voter else log_position.commit


def _everything(replica: Replica, log_position: LogPosition) -> int:
    return log_position.last_index


_PASSES: dict[RaftLogMode, tuple[ApplyLimit, ...]] = {
    RaftLogMode.COMMITTED: (_committed,),
    RaftLogMode.ALL: (_committed, _everything),
}
