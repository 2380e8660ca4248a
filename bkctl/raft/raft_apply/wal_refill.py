"""Restores the writes that a gap in the WAL has lost, by applying Raft log entries again.

The logs are applied from the Regions' states before the gap. Every write sets or deletes keys
regardless of their current values, so repeating all of a Region's writes in order gives the right
data, whichever of them survived. That holds only if the repetition gets as far as the KV store had.
A trial run without writes therefore comes first, and only the Regions that pass it are changed.

Only the store's own log is used. A Raft snapshot rewrites all of a Region's data, partly through
the WAL, and no entry repeats that. It clears the store's own log, so the trial run fails, as it
must. Another store's log would hide the snapshot.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from msgspec import Struct

from bkctl.errors import CorruptionError
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.raft.raft_apply.apply import Applier, ApplyProgress
from bkctl.raft.raft_apply.kv import KvStore
from bkctl.raft.raft_apply.log_position import LogPosition
from bkctl.raft.raft_apply.replica import MERGING, RAFT_INIT_LOG_INDEX, TOMBSTONE, Replica
from bkctl.raft.raft_apply.rescued_log import LogDoubts
from bkctl.raft.raft_apply.stored_replicas import RAFT, Replicas
from bkctl.raft.raft_apply.unapplied import HARMLESS
from bkctl.raft.raft_apply.write_commands import FindSst
from bkctl.raft.raft_log.log import RaftLog, parse_command
from bkctl.raft.raft_log.unsupported import UnsupportedLogError
from bkctl.regions.local_state import region_state_key
from bkctl.store.datadir.damage import ALL_DATA, DATA_START, region_data_keys


class FilledGap(Struct, frozen=True):
    """What reading the Raft log needs to know about a gap in the WAL that was already filled.

    - `keep_from`: the applied Raft index before the gap, by Region ID.
    - `records`: the records of the `raft` column family just before the gap was filled.
    - `unfilled`: the start and end keys of the ranges that may still lack writes.
    """

    keep_from: dict[int, int]
    records: dict[bytes, bytes]
    unfilled: list[tuple[bytes, bytes]]


def replicas_in(records: Mapping[bytes, bytes], store_id: int) -> Replicas:
    """Return the replicas that records of the `raft` column family describe."""
    return Replicas(_RewoundKv(records), store_id)


def applied_indexes(records: Mapping[bytes, bytes]) -> dict[int, int]:
    """Return the applied Raft index by Region ID from records of the `raft` column family."""
    return replicas_in(records, 0).applied


class Refill:
    """Reapplies the Raft entries whose writes a gap in one store's WAL may have lost."""

    def __init__(
        self, kv: KvStore, store_id: int, log: RaftLog, doubts: LogDoubts, find_sst: FindSst
    ) -> None:
        """Prepare to restore the writes that the KV store `kv` has lost, from the Raft log `log`.

        All valid WAL write batches must have been replayed into `kv`. `doubts` says which Regions'
        logs may be incomplete, and `find_sst` finds the file named by an IngestSst command.
        """
        self._kv, self._store_id, self._log = kv, store_id, log
        self._doubts, self._find_sst = doubts, find_sst
        self._replicas = Replicas(kv, store_id)
        self._stored = {each.region.id: each for each in self._replicas.at_first()}

    def run(self, before: Mapping[bytes, bytes]) -> KeySet:
        """Restore lost WAL writes from the Raft log; return the keys that may still lack writes.

        `before` has the records of the `raft` column family that are known to precede the first
        lost write.
        """
        before = self._with_unchanged_regions(before)
        trial = self._repeat(_RewoundKv(before), is_trial=True)
        passed = {region_id for region_id, each in trial.items() if self._is_restored(each)}
        spans = KeySet.of(_span(trial[region_id].replica) for region_id in passed)
        result = self._repeat(_RewoundKv(before, self._kv, spans))
        restored = {each for each in passed if each in result and self._is_restored(result[each])}
        spans = KeySet.of(_span(result[region_id].replica) for region_id in restored)
        for region_id, progress in result.items():
            replica = progress.replica
            is_merged = replica.state == TOMBSTONE and replica.merge_state is not None
            if is_merged and replica.is_changed and spans.has(_span(replica)):
                restored.add(region_id)
            if region_id in restored:
                replica.is_changed = True
                self._replicas.write(replica)
        failed = [
            _span(replica)
            for replica in (*self._stored.values(), *(each.replica for each in result.values()))
            if replica.takes_entries and replica.region.id not in restored
        ]
        if failed or not restored or self._may_lack_regions(restored):
            # The gap may have lost Region records too, so the failed ranges may be out of date.
            failed += (ALL_DATA - spans).ranges
            # A Region that was not restored may have completed a merge and written to these keys.
            failed += (
                _span(each.replica) for each in result.values() if each.replica.state == MERGING
            )
        return KeySet.of(failed)

    def _with_unchanged_regions(self, before: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
        """Return a copy of `before` that also has the RegionLocalState of unchanged Regions.

        `before` has the `raft` CF records known to precede the first lost WAL write. If it lacks
        the state of a Region that has not changed since, the current state is added.
        """
        records = dict(before)
        for region_id, applied in applied_indexes(before).items():
            key, stored = region_state_key(region_id), self._stored.get(region_id)
            if key not in records and stored is not None and self._is_unchanged(stored, applied):
                records[key] = stored.local_state().SerializeToString()
        return records

    def _is_unchanged(self, replica: Replica, since: int) -> bool:
        try:
            entries = self._log.entries(replica.region.id, since + 1, replica.applied + 1)
            return all(
                not command.HasField("admin_request") or command.admin_request.cmd_type in HARMLESS
                for command in map(parse_command, entries)
                if command is not None
            )
        except (CorruptionError, UnsupportedLogError):
            return False  # the Region is then reported as uncertain

    def _repeat(self, kv: _RewoundKv, *, is_trial: bool = False) -> dict[int, ApplyProgress]:
        replicas = Replicas(kv, self._store_id)
        applier = Applier(
            kv, self._log, replicas, (self._limit,), self._find_sst, is_trial=is_trial
        )
        return {each.replica.region.id: each for each in applier.apply_all()}

    def _limit(self, replica: Replica, where: LogPosition) -> int:
        region_id = replica.region.id
        if self._doubts.reason(region_id):
            return where.commit
        return max(where.commit, min(self._replicas.applied.get(region_id, 0), where.last_index))

    def _is_restored(self, progress: ApplyProgress) -> bool:
        replica = progress.replica
        stored = self._stored.get(replica.region.id)
        return (
            progress.trouble is None
            and replica.takes_entries
            # Without a Raft state, the replica may have been removed, together with its data.
            and self._log.raft_local_state(replica.region.id) is not None
            and (stored is None or stored.takes_entries)
            and replica.applied >= self._replicas.applied.get(replica.region.id, 0)
        )

    def _may_lack_regions(self, restored: set[int]) -> bool:
        """Return whether the lost WAL writes may include the metadata record of a Region.

        `restored` has the IDs of the Regions whose writes were restored, which do not count.
        """
        unknown = {*self._log.region_ids(), *self._replicas.applied} - restored
        return bool(self._doubts.damage) or any(
            state is not None and state.last_index >= RAFT_INIT_LOG_INDEX
            for state in map(self._log.raft_local_state, unknown)
        )


class _RewoundKv:
    """A KvStore for applying Raft entries again, starting from earlier Region states.

    It keeps the `raft` CF `records` in memory. Puts and deletes within `spans`, and all SST
    ingestions, go to the real store `kv`. Without `kv`, they are discarded, for a trial run.
    """

    def __init__(
        self, records: Mapping[bytes, bytes], kv: KvStore | None = None, spans: KeySet = NO_KEYS
    ) -> None:
        self._records, self._kv, self._spans = dict(records), kv, spans

    def put(self, family: str, key: bytes, value: bytes) -> None:
        if not key.startswith(DATA_START):
            self._records[key] = value
        elif self._kv is not None and key in self._spans:
            self._kv.put(family, key, value)

    def delete(self, family: str, key: bytes) -> None:
        if self._kv is not None and key in self._spans:
            self._kv.delete(family, key)

    def delete_range(self, family: str, start_key: bytes, end_key: bytes) -> None:
        if self._kv is not None:
            for keys in self._spans.within(KeyRange(start_key, end_key)).ranges:
                self._kv.delete_range(family, keys.start_key, keys.end_key)

    def ingest(self, family: str, path: Path, name: str) -> None:
        if self._kv is not None:
            self._kv.ingest(family, path, name)

    def records(
        self, family: str, start_key: bytes, end_key: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        assert family == RAFT
        is_single = end_key == start_key + b"\0"
        keys = self._records.keys() & {start_key} if is_single else self._records
        found = sorted(key for key in keys if start_key <= key < end_key)
        return iter([(key, self._records[key]) for key in found])

    def flush(self) -> None:
        """Do nothing, because the real store is flushed by its owner."""

    def finish(self) -> None:
        """Do nothing, because the real store is finished by its owner."""


def _span(replica: Replica) -> KeyRange:
    return region_data_keys(replica.region.start_key, replica.region.end_key)
