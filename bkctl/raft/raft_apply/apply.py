"""Applies the Raft log to a KV store Region by Region, as TiKV does at startup.

    entry      a RaftCmdRequest, or a ConfChange with one in its context; a new leader's is empty
    command    checked against the Region's current state, and skipped entirely if it fails
    writes     puts, deletes, range deletes and SST ingestion (`write_commands`)
    admin      changes to the Region (`admin_commands`); logs of new Regions are applied too

A merge requires its source Region to have applied the index that the target's command specifies.
The command carries the entries that the source's own log may be missing. Source: TiKV's
components/raftstore/src/store/fsm/{apply,peer}.rs, maybe_append_merge_entries in peer.rs.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Any

from msgspec import Struct

from bkctl.codec.proto import eraftpb_pb2, raft_cmdpb_pb2
from bkctl.errors import CorruptionError
from bkctl.raft.raft_apply import admin_commands as admin
from bkctl.raft.raft_apply.kv import KvStore
from bkctl.raft.raft_apply.log_position import (
    LOST_REMOVAL,
    LogPosition,
    find_log_position,
    initial_apply_state,
)
from bkctl.raft.raft_apply.replica import ContradictionError, RejectedError, Replica
from bkctl.raft.raft_apply.stored_replicas import Replicas
from bkctl.raft.raft_apply.unapplied import complete_through, has_only_writes, highest_new_id
from bkctl.raft.raft_apply.write_commands import FindSst, Writer
from bkctl.raft.raft_log.log import RaftLog, parse_command
from bkctl.raft.raft_log.unsupported import UnsupportedLogError, unknown_number

_COMMIT_MERGE = raft_cmdpb_pb2.CommitMerge

_Merge = raft_cmdpb_pb2.CommitMergeRequest


class ApplyProgress(Struct):
    """The progress of applying one Region's Raft log to the KV store.

    - `log_position`: the applied, commit and last Raft index before bkctl applied anything, or
      None if there was no log to apply.
    - `entries`, `size`: the number and the total bytes of the entries applied so far.
    - `trouble`: the error that stopped the log from being applied further, if any.
    - `merge_index`: used if this Region is merged into another. The CommitMerge command carries
      copies of this Region's last entries; this is the index of the last copy that was applied.
    - `through`: a timestamp such that the entries left unapplied write only later versions. It is
      0 if unknown, and None if those entries contain no writes.
    - `unapplied_id`: the highest Region, peer or store ID that those entries add, or 0.
    - `has_only_writes`: whether there are such entries, and they are known to change no Region.
    - `needs_compacted`: whether a rescue uses entries that TiKV has discarded.
    """

    replica: Replica
    log_position: LogPosition | None = None
    entries: int = 0
    size: int = 0
    trouble: CorruptionError | None = None
    merge_index: int = 0
    through: int | None = None
    unapplied_id: int = 0
    has_only_writes: bool = False
    needs_compacted: bool = False

    def took(self, entry: eraftpb_pb2.Entry) -> None:
        """Advance the replica's applied index to `entry`, and count the entry and its bytes."""
        self.replica.applied = entry.index
        self.entries += 1
        self.size += len(entry.data)

    @property
    def above(self) -> int:
        """The number of entries at the end of the Region's Raft log that are still unapplied."""
        where = self.log_position
        return 0 if where is None else max(0, where.last_index - self.replica.applied)


ApplyLimit = Callable[[Replica, LogPosition], int]
"""Returns the index to apply up to; called again after each command that changes the Region."""

_Steps = Generator[Any]
"""A generator that processes one Region, and yields work on other Regions that must run first."""


class _AbsentError(CorruptionError):
    """Raised if a Region merge cannot be applied because the store lacks the source Region.

    This may be temporary: a split in another Region's Raft log may still create the source Region.
    """


class Applier:
    """Applies the Raft logs of all Regions of a store to its KV store."""

    def __init__(
        self,
        kv: KvStore,
        log: RaftLog,
        replicas: Replicas,
        passes: Sequence[ApplyLimit],
        find_sst: FindSst,
        locate: Callable[[Replica, RaftLog], LogPosition] = find_log_position,
        *,
        is_trial: bool = False,
    ) -> None:
        """Prepare to apply the Raft log `log` to the KV store `kv`.

        - `replicas`: the store's Region replicas.
        - `passes`: one function for each round of applying. A round visits every Region, and its
          function returns the Raft index at which to stop for a given replica.
        - `find_sst`: a function that finds the file named by an IngestSst command.
        - `locate`: a function that returns a replica's Raft indexes.
        - `is_trial`: whether `kv` discards puts and deletes of data.

        Use one round for committed entries and a later round for uncommitted ones, because a
        committed Region merge can invalidate uncommitted entries.
        """
        self._log, self._replicas, self._locate = log, replicas, locate
        self._apply_limit, *self._later_passes = passes
        self._writer = Writer(kv, find_sst, is_trial=is_trial)
        self._progress: dict[int, ApplyProgress] = {}
        self._in_progress: set[int] = set()

    def apply_all(self) -> Iterator[ApplyProgress]:
        """Apply the Raft logs of all Regions, and write their new states to the KV store.

        Yield each Region's progress, including any error, in no particular order. If a Region is
        yielded twice, the last result is the valid one. Raise StorageError if disk space runs out,
        CorruptionError if the KV store is corrupt, and UnsupportedLogError for an unknown command.
        """
        for replica in self._replicas.at_first():
            region_id = replica.region.id
            if region_id in self._progress:
                continue
            self._run_steps(self._start_region(replica))
            progress = self._progress[region_id]
            is_done = progress.trouble is None and not (self._later_passes and progress.above)
            if is_done and not progress.entries and not replica.is_changed:
                # Most Regions have nothing to apply, so do not keep them in memory.
                del self._progress[region_id]
                self._examine_unapplied(progress)
                yield progress
        self._apply_split_regions()
        for apply_limit in self._later_passes:
            self._apply_limit = apply_limit
            for progress in list(self._progress.values()):
                self._run_steps(self._continue_apply(progress))
            self._apply_split_regions()
        for progress in self._progress.values():
            self._replicas.write(progress.replica)
            self._examine_unapplied(progress)
            yield progress

    def _examine_unapplied(self, progress: ApplyProgress) -> None:
        if not progress.above or progress.log_position is None:
            return
        region_id = progress.replica.region.id
        first, last = progress.replica.applied + 1, progress.log_position.last_index
        progress.through = complete_through(self._log, region_id, first, last)
        # Any entry that changes the Region makes the timestamp unknown.
        progress.has_only_writes = progress.through != 0 or has_only_writes(
            self._log, region_id, first, last
        )
        if not progress.has_only_writes:
            progress.unapplied_id = highest_new_id(self._log, region_id, first, last)

    def _apply_split_regions(self) -> None:
        """Apply the Raft logs of newly split Regions, and retry merges that waited for them."""
        done = -1
        while True:
            while made := self._replicas.made():
                for replica in made:
                    if replica.region.id not in self._progress:
                        self._run_steps(self._start_region(replica))
            every = self._progress.values()
            waiting = [each for each in every if isinstance(each.trouble, _AbsentError)]
            before, done = done, len(every) + sum(each.entries for each in every)
            if not waiting or done == before:
                return
            for progress in waiting:
                progress.trouble = None
            for progress in waiting:
                self._run_steps(self._continue_apply(progress))

    @staticmethod
    def _run_steps(steps: _Steps) -> None:
        """Run a generator that applies one Region's Raft log, and any generators that it yields.

        A yielded generator handles a merge's source Region and must finish first. A stack replaces
        recursion, because merges can nest to any depth.
        """
        stack = [steps]
        while stack:
            needed = next(stack[-1], None)
            if needed is None:
                stack.pop()
            else:
                stack.append(needed)

    def _start_region(self, replica: Replica) -> _Steps:
        """Read a replica's Raft indexes, and return a generator that applies its Raft log."""
        progress = self._progress[replica.region.id] = ApplyProgress(replica)
        try:
            replica.check_own_peer()
            if replica.has_log:
                # Even for a replica that applies no entries, because its log may be the newest.
                progress.log_position = self._locate(replica, self._log)
        except CorruptionError as e:
            progress.trouble = e
        return self._continue_apply(progress)

    def _continue_apply(self, progress: ApplyProgress, merge: _Merge | None = None) -> _Steps:
        """Apply more of one Region's Raft log, and store any CorruptionError in `progress.trouble`.

        Normally, stop at the Raft index that the current round allows (see `passes` in `__init__`).
        If the Region is the source of a merge, pass the CommitMerge request as `merge` to stop at
        that request's commit index instead.
        """
        if progress.trouble is not None or progress.log_position is None:
            return
        region_id = progress.replica.region.id
        self._in_progress.add(region_id)
        try:
            if merge is None:
                yield from self._apply_up_to(progress, progress.log_position, None)
            else:
                yield from self._catch_up(progress, progress.log_position, merge)
        except CorruptionError as e:
            progress.trouble = e
        finally:
            self._in_progress.discard(region_id)

    def _apply_up_to(
        self, progress: ApplyProgress, log_position: LogPosition, limit: int | None
    ) -> _Steps:
        """Apply a Region's Raft log entries up to and including the index `limit`.

        If `limit` is None, go as far as the current round allows (see `passes` in `__init__`).
        """
        replica = progress.replica
        end = self._apply_limit(replica, log_position) if limit is None else limit
        while replica.applied < end and replica.takes_entries:
            region = replica.region
            for entry in self._log.entries(region.id, replica.applied + 1, end + 1):
                merge = self._apply_entry(progress, entry)
                if merge is not None:
                    yield from self._merge(progress, merge, entry)
                if replica.region is not region:
                    break  # the voters, and with them the limit, may have changed
            if limit is None:
                end = self._apply_limit(replica, log_position)

    def _apply_entry(self, progress: ApplyProgress, entry: eraftpb_pb2.Entry) -> _Merge | None:
        """Apply one Raft log entry to a replica, unless the entry is a CommitMerge command.

        Return the CommitMerge request, which the caller must apply, or None for any other entry.
        """
        replica = progress.replica
        if entry.index != replica.applied + 1:
            raise _entry_error(
                replica,
                entry,
                (
                    "the Raft log is out of order: the entry with index "
                    f"{replica.applied + 1} was expected here"
                ),
            )
        try:
            command = parse_command(entry)
            if command is not None:
                replica.check(command)
                if not command.HasField("admin_request"):
                    self._writer.execute(replica, command.requests)
                elif command.admin_request.cmd_type == _COMMIT_MERGE:
                    return command.admin_request.commit_merge
                else:
                    self._execute_admin(replica, command.admin_request, entry)
        except RejectedError:
            pass  # every other replica skips the command too
        except UnsupportedLogError as e:
            where = f"[region {replica.region.id}] Raft log entry {entry.index} cannot be applied"
            raise e.at(f"{self._log.path}: {where}") from None
        except ContradictionError as e:
            raise _entry_error(replica, entry, str(e)) from None
        except CorruptionError as e:
            raise _entry_error(replica, entry, str(e)) from None
        progress.took(entry)
        return None

    def _execute_admin(
        self,
        replica: Replica,
        request: raft_cmdpb_pb2.AdminRequest,
        entry: eraftpb_pb2.Entry,
    ) -> None:
        kind = request.cmd_type
        if kind in (raft_cmdpb_pb2.Split, raft_cmdpb_pb2.BatchSplit):
            self._split(replica, request)
        elif kind == raft_cmdpb_pb2.PrepareMerge:
            admin.prepare_merge(replica, request, entry.index)
        elif (change := _CHANGES.get(kind)) is not None:
            change(replica, request)
        elif kind not in _WITHOUT_EFFECT:
            raise unknown_number("Raft admin command type", kind, "up to 15")

    def _split(self, replica: Replica, request: raft_cmdpb_pb2.AdminRequest) -> None:
        for region in admin.split(replica, request, self._replicas.has):
            state = initial_apply_state()
            self._replicas.add(
                Replica(region, replica.store_id, apply_state=state, is_changed=True)
            )

    def _merge(self, progress: ApplyProgress, merge: _Merge, entry: eraftpb_pb2.Entry) -> _Steps:
        """Apply a Raft entry that merges another Region into this one (CommitMerge).

        The other Region's own Raft log is first applied up to the point of the merge.
        """
        replica, source_id = progress.replica, merge.source.id
        if source_id in self._in_progress:
            raise _entry_error(
                replica,
                entry,
                (
                    f"the Raft command merges Region {source_id}, which waits for this Region "
                    "in turn, "
                    "so neither merge can finish"
                ),
            )
        if source_id not in self._progress:
            found = self._replicas.load(source_id)
            if found is None:
                raise _AbsentError(
                    str(
                        _entry_error(
                            replica,
                            entry,
                            f"the Raft command merges Region {source_id}, which is not on "
                            "this store",
                        )
                    )
                )
            yield self._start_region(found)
        source = self._progress[source_id]
        yield self._continue_apply(source, merge)
        if source.trouble is not None:
            raise type(source.trouble)(str(source.trouble))
        try:
            admin.commit_merge(replica, source.replica, merge)
        except ContradictionError as e:
            raise _entry_error(replica, entry, str(e)) from None
        progress.took(entry)

    def _catch_up(
        self, progress: ApplyProgress, log_position: LogPosition, merge: _Merge
    ) -> _Steps:
        """Apply the remaining Raft entries of a Region that is about to be merged into another.

        The CommitMerge request `merge` carries copies of this Region's last entries. Where the
        Region's own log has an uncommitted entry at the same index, the copy is applied instead.
        """
        replica, carried = progress.replica, merge.entries
        if carried:
            self._check_agreed(progress, log_position, merge)
            own = min(
                max(log_position.commit, carried[0].index - 1),
                log_position.last_index,
                merge.commit,
            )
            yield from self._apply_up_to(progress, log_position, own)
        for entry in carried:
            if entry.index == replica.applied + 1 and entry.index <= merge.commit:
                needed = self._apply_entry(progress, entry)
                if needed is not None:
                    yield from self._merge(progress, needed, entry)
                progress.merge_index = replica.applied
        yield from self._apply_up_to(
            progress, log_position, min(log_position.last_index, merge.commit)
        )
        if replica.applied < merge.commit:
            region_id = replica.region.id
            if self._log.is_removed(region_id):
                raise CorruptionError(
                    f"[region {region_id}] cannot apply a Region merge: {LOST_REMOVAL}",
                    remedy="back up another replica",
                )
            raise CorruptionError(
                f"[region {region_id}] cannot apply a Region merge: entries up to {merge.commit} "
                f"are committed, but the Raft log is missing those from {replica.applied + 1} on",
                remedy="back up another replica",
            )

    def _check_agreed(
        self, progress: ApplyProgress, log_position: LogPosition, merge: _Merge
    ) -> None:
        """Raise CorruptionError if a Region applied an uncommitted entry that a merge contradicts.

        The Region is the source of the CommitMerge request `merge`, which carries copies of the
        Region's last entries. An applied entry must have the same Raft term as its copy.
        """
        replica = progress.replica
        known = max(log_position.commit, log_position.applied, progress.merge_index)
        for entry in merge.entries:
            if known < entry.index <= replica.applied and (
                self._log.term_of(replica.region.id, entry.index) != entry.term
            ):
                raise _entry_error(
                    replica,
                    entry,
                    (
                        "a different entry, which was never committed, was already applied at "
                        "this index"
                    ),
                )


_CHANGES: dict[int, Callable[[Replica, Any], None]] = {
    raft_cmdpb_pb2.CompactLog: admin.compact_log,
    raft_cmdpb_pb2.ChangePeer: admin.change_peer,
    raft_cmdpb_pb2.ChangePeerV2: admin.change_peer_v2,
    raft_cmdpb_pb2.RollbackMerge: admin.rollback_merge,
    raft_cmdpb_pb2.PrepareFlashback: admin.flashback,
    raft_cmdpb_pb2.FinishFlashback: admin.flashback,
    raft_cmdpb_pb2.BatchSwitchWitness: admin.switch_witnesses,
}
_WITHOUT_EFFECT = frozenset(
    {
        raft_cmdpb_pb2.InvalidAdmin,
        raft_cmdpb_pb2.TransferLeader,
        raft_cmdpb_pb2.ComputeHash,
        raft_cmdpb_pb2.VerifyHash,
        raft_cmdpb_pb2.UpdateGcPeer,
    }
)


def _entry_error(replica: Replica, entry: eraftpb_pb2.Entry, reason: str) -> CorruptionError:
    return CorruptionError(
        f"[region {replica.region.id}] Raft log entry {entry.index} cannot be applied: {reason}"
    )
