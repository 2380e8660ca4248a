"""Reads and writes the replica records in a KV store's `raft` column family.

    01 02 | region id (8, BE) | 03    RaftApplyState: the applied, commit and truncated index
    01 03 | region id (8, BE) | 01    RegionLocalState: the Region, and the state of its local peer

Source: TiKV's components/keys. A Region for which Raft never ran has no RaftApplyState.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from bkctl.codec.proto import raft_serverpb_pb2
from bkctl.codec.proto.strict import parse
from bkctl.errors import CorruptionError
from bkctl.raft.raft_apply.kv import KvStore
from bkctl.raft.raft_apply.log_position import initial_apply_state
from bkctl.raft.raft_apply.replica import RAFT_INIT_LOG_INDEX, Replica
from bkctl.regions.local_state import check_supported, corrupt_record_error, region_state_key

RAFT = "raft"
"""The column family."""

APPLY_START, APPLY_END = b"\x01\x02", b"\x01\x03"
"""The key range of all RaftApplyState records."""

_STATE_START, STATE_END = APPLY_END, b"\x01\x04"
_APPLY_SUFFIX, _STATE_SUFFIX = b"\x03", b"\x01"
_KEY_SIZE = 11


def apply_state_key(region_id: int) -> bytes:
    """Return the key of a Region's RaftApplyState."""
    return APPLY_START + region_id.to_bytes(8, "big") + _APPLY_SUFFIX


def was_applied(records: Iterable[tuple[bytes, bytes]]) -> bool:
    """Return whether the store has ever applied a Raft log entry.

    `records` are the store's RaftApplyState key-value pairs.
    """
    applied = [
        _parse_apply_state(int.from_bytes(key[2:10], "big"), value).applied_index
        for key, value in records
        if len(key) == _KEY_SIZE and key.endswith(_APPLY_SUFFIX)
    ]
    return max(applied, default=0) > RAFT_INIT_LOG_INDEX


class Replicas:
    """The replicas recorded in a KV store, plus those that splits create during the replay."""

    def __init__(self, kv: KvStore, store_id: int) -> None:
        """Read which Regions the KV store has replicas of, and the applied Raft index of each.

        The indexes are stored by Region ID in the attribute `applied`, and the terms of those
        entries, or 0 if unknown, in `applied_terms`. Raise CorruptionError for a corrupt record.
        """
        self._kv, self._store_id = kv, store_id
        self.applied: dict[int, int] = {}
        self.applied_terms: dict[int, int] = {}
        for region_id, value in self._records(APPLY_START, APPLY_END, _APPLY_SUFFIX):
            state = _parse_apply_state(region_id, value)
            self.applied[region_id] = state.applied_index
            self.applied_terms[region_id] = _applied_term(state)
        self._ids = {r for r, _ in self._records(_STATE_START, STATE_END, _STATE_SUFFIX)}
        self._created_by_split: dict[int, Replica] = {}
        self._fresh: list[Replica] = []

    def at_first(self) -> Iterator[Replica]:
        """Yield the replicas recorded in the KV store by Region ID, loading one at a time."""
        applied = self._records(APPLY_START, APPLY_END, _APPLY_SUFFIX)
        region_id, apply_state = next(applied, (0, b""))
        for own_id, state in self._records(_STATE_START, STATE_END, _STATE_SUFFIX):
            while region_id and region_id < own_id:
                region_id, apply_state = next(applied, (0, b""))
            yield self._replica(own_id, state, apply_state if region_id == own_id else None)

    def has(self, region_id: int) -> bool:
        """Return whether the store has a record of the Region, including a tombstone."""
        return region_id in self._ids

    def load(self, region_id: int) -> Replica | None:
        """Return a Region's replica, stored or created by a split, or None if there is none."""
        if region_id in self._created_by_split:
            return self._created_by_split[region_id]
        state = self._value(region_state_key(region_id))
        if state is None:
            return None
        return self._replica(region_id, state, self._value(apply_state_key(region_id)))

    def add(self, replica: Replica) -> None:
        """Register a replica that a split created."""
        self._ids.add(replica.region.id)
        self._created_by_split[replica.region.id] = replica
        self._fresh.append(replica)

    def made(self) -> list[Replica]:
        """Return the replicas that Region splits have created since the last call."""
        fresh, self._fresh = self._fresh, []
        return fresh

    def write(self, replica: Replica) -> None:
        """Write a replica's apply state, and its Region record if that changed, to the KV store."""
        region_id = replica.region.id
        if replica.is_changed:
            state = replica.local_state().SerializeToString(deterministic=True)
            self._kv.put(RAFT, region_state_key(region_id), state)
        apply_state = replica.apply_state
        apply_state.applied_index = replica.applied
        self._kv.put(
            RAFT, apply_state_key(region_id), apply_state.SerializeToString(deterministic=True)
        )

    def _value(self, key: bytes) -> bytes | None:
        return next((value for _, value in self._kv.records(RAFT, key, key + b"\0")), None)

    def _records(self, start: bytes, end: bytes, suffix: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield (Region ID, value) for one type of per-Region record in the `raft` column family.

        The records are those in the key range `[start, end)` whose keys end in the type byte
        `suffix`.
        """
        for key, value in self._kv.records(RAFT, start, end):
            if len(key) == _KEY_SIZE and key.endswith(suffix):
                yield int.from_bytes(key[2:10], "big"), value

    def _replica(self, region_id: int, state: bytes, apply_state: bytes | None) -> Replica:
        try:
            record = parse(raft_serverpb_pb2.RegionLocalState, state)
            if record.region.id != region_id:
                raise CorruptionError(
                    f"a Region record describes Region {record.region.id}, but is stored under "
                    "another Region's key, so the store's Region metadata is inconsistent"
                )
        except CorruptionError as e:
            raise corrupt_record_error(region_id, e) from None
        check_supported(record)
        replica = Replica(record.region, self._store_id, record.state)
        if record.HasField("merge_state"):
            replica.merge_state = record.merge_state
        replica.apply_state = (
            initial_apply_state()
            if apply_state is None
            else _parse_apply_state(region_id, apply_state)
        )
        replica.applied = replica.apply_state.applied_index
        return replica


def _applied_term(state: raft_serverpb_pb2.RaftApplyState) -> int:
    if state.applied_index == state.truncated_state.index:
        return state.truncated_state.term
    return state.commit_term if state.applied_index == state.commit_index else 0


def _parse_apply_state(region_id: int, value: bytes) -> raft_serverpb_pb2.RaftApplyState:
    try:
        return parse(raft_serverpb_pb2.RaftApplyState, value)
    except CorruptionError as e:
        key = apply_state_key(region_id).hex().upper()
        raise CorruptionError(
            f"the store's apply state of Region {region_id} (raft column family, key {key}) is "
            f"corrupt: {e}"
        ) from None
