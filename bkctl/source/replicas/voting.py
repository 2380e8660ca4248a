"""Decide, key by key, which replicas differ from the majority, and group the keys into ranges."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise

from msgspec import Struct, field

from bkctl.keys import KeyRange
from bkctl.mvcc.format.keys import decode_data_key
from bkctl.source.model.replica_check import Difference, DifferingKey, StoredVersion
from bkctl.source.replicas.messages import Chunk, ReplicaKeyState
from bkctl.source.replicas.replica_sets import ReplicaSet
from bkctl.tidb.tablecodec import table_of

_EXAMPLES = 3
# Beyond this many differences in one Region, those in one table are joined.
_MOST_PER_REGION = 64


def differing_spans(
    chunks: Mapping[int, Sequence[Chunk]], level: Sequence[int], upper: bytes
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the (start, end) data keys of the ranges in which the replicas' digests differ.

    `chunks` has the digests of consecutive key ranges up to the key `upper`, by store index. Only
    the stores in `level`, which are at the same Raft index, are compared. No yielded range spans
    more than one chunk of any store.
    """
    spans = [
        {
            (chunk.start, end, chunk.digest)
            for chunk, end in zip(own, (*(each.start for each in own[1:]), upper), strict=True)
        }
        for own in (chunks[store_index] for store_index in level)
    ]
    agreed = {start: end for start, end, _ in set.intersection(*spans)}
    cuts = sorted({chunk.start for own in chunks.values() for chunk in own})
    agreed_until = b""
    for start, end in pairwise((*cuts, upper)):
        agreed_until = agreed.get(start, agreed_until)
        if start >= agreed_until:
            yield start, end


class _DifferingRun(Struct):
    """Consecutive keys of one table in which the same stores, identified by index, disagree."""

    first: bytes
    last: bytes
    differing: frozenset[int]
    majority: frozenset[int]
    count: int = 0
    examples: list[DifferingKey] = field(default_factory=list)
    newest: Counter[int] = field(default_factory=Counter)


class VoteCollector:
    """Collects the keys of one range in which replicas differ; keys must be added in order.

    `has_dropped` says that keys of dropped tables or indexes differ, which is not damage.
    """

    def __init__(
        self, replicas: ReplicaSet, store_ids: Sequence[int], is_dropped: Callable[[bytes], bool]
    ) -> None:
        self._replicas, self._store_ids, self._is_dropped = replicas, store_ids, is_dropped
        self._runs: list[_DifferingRun] = []
        self.has_dropped = False

    def add(self, listed: Mapping[int, Sequence[ReplicaKeyState]]) -> None:
        """Compare the replicas of one key range key by key, and record the keys that differ.

        `listed` has the state of each key in that range, by store index.
        """
        level = self._replicas.level
        sets = [set(listed[store_index]) for store_index in level]
        unequal = {each.key for each in set.union(*sets) - set.intersection(*sets)}
        states = {
            store_index: {each.key: each for each in own if each.key in unequal}
            for store_index, own in listed.items()
        }
        for key in sorted(unequal):
            nothing = ReplicaKeyState(key)
            own = {store_index: each.get(key, nothing) for store_index, each in states.items()}
            if len({own[store_index].shown for store_index in level}) == 1:
                continue
            raw_key = key[1:] if self._replicas.brange.is_raw else decode_data_key(key)
            if self._is_dropped(raw_key):
                self.has_dropped = True
            else:
                self._note(raw_key, own)

    def _note(self, raw_key: bytes, states: Mapping[int, ReplicaKeyState]) -> None:
        level = self._replicas.level
        majority = _majority(states, level)
        differing = frozenset(level) - majority
        run = self._runs[-1] if self._runs else None
        has_room = len(self._runs) < _MOST_PER_REGION
        if (
            run is None
            or table_of(run.last) != table_of(raw_key)
            or (run.differing != differing and has_room)
        ):
            self._runs.append(run := _DifferingRun(raw_key, raw_key, differing, majority))
        run.last, run.count = raw_key, run.count + 1
        run.differing |= differing
        run.majority = (run.majority | majority) - run.differing
        newest = max(states[store_index].newest_ts for store_index in level)
        run.newest.update(
            store_index for store_index in level if states[store_index].newest_ts == newest
        )
        if len(run.examples) < _EXAMPLES:
            versions = (
                StoredVersion(
                    self._store_ids[store_index], own.commit_ts, own.checksum, own.lock_ts
                )
                for store_index, own in sorted(states.items())
                if store_index in level or store_index in majority
            )
            run.examples.append(DifferingKey(raw_key, tuple(versions)))

    def differences(self) -> Iterator[Difference]:
        """Yield the key ranges in which the replicas differ, in key order."""
        ids, level = self._store_ids, self._replicas.level
        for run in self._runs:
            is_decided = bool(run.majority.intersection(level))
            yield Difference(
                self._replicas.brange.region.id,
                KeyRange(run.first, run.last + b"\0"),
                run.count,
                tuple(sorted(ids[store_index] for store_index in run.differing)),
                tuple(sorted(ids[store_index] for store_index in run.majority))
                if is_decided
                else (),
                tuple(run.examples),
                0 if is_decided else ids[run.newest.most_common(1)[0][0]],
            )


def _majority(states: Mapping[int, ReplicaKeyState], level: Sequence[int]) -> frozenset[int]:
    """Return the indexes of the majority of stores that agree on a key, or an empty set.

    `states` has the key's state in each store. The stores in `level` are at the same Raft index,
    and always vote. Any other store votes only if it has the newest record that those stores have.
    With an older record, it may merely not have received the write that another replica has lost.

    A replica that has a write record without its value is known to be damaged, so it never belongs
    to the majority. Its vote goes to the replicas that have that version.
    """
    newest = max(states[store_index].newest_ts for store_index in level)
    known = {states[store_index].shown for store_index in level}
    voters = {
        store_index: state.shown
        for store_index, state in states.items()
        if store_index in level or (0 < newest == state.newest_ts and state.shown in known)
    }
    intact = {
        store_index: shown
        for store_index, shown in voters.items()
        if not states[store_index].lost_ts
    }
    votes = Counter(intact.values())
    for store_index in voters.keys() - intact.keys():
        same = {intact[n] for n in intact if states[n].commit_ts == states[store_index].lost_ts}
        votes.update(same if len(same) == 1 else ())
    return frozenset(
        store_index for store_index, shown in intact.items() if votes[shown] * 2 > len(voters)
    )
