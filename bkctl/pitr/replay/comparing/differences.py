"""Find the keys in which a base backup plus a log differs from a later backup or a store.

    base       a1  b1  c1
    log            b2  c-  d2      the newest version of each key
    replayed   a1  b2      d2
    later      a1  b3      d2      b differs: the log lacks the commit at 3

Only values are compared, because a restore is right if a reader sees the same data. The commit
timestamps explain a difference, and show when it may be due to the later backup or store instead of
the log.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from enum import StrEnum

import numpy as np
from msgspec import Struct

from bkctl.codec.batch_join import aligned
from bkctl.codec.sorted_strings import search, unequal
from bkctl.codec.strings import I64, U64, ByteStrings, Mask
from bkctl.errors import CorruptionError
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.tidb.schema.counters import KINDS
from bkctl.tidb.tablecodec import META, META_KEYS, part_of, split_hash_key

MAX_EXAMPLES = 5


class ReplayFault(StrEnum):
    """The ways in which a point-in-time restore can restore a key incorrectly."""

    MISSING = "missing"
    EXTRA = "extra"
    WRONG = "wrong_value"


class KeyGroup(Struct, frozen=True, order=True):
    """Identifies the keys whose differences are counted together when a log backup is checked.

    A group is the rows of a table or partition, the entries of one index, or TiDB meta keys.

    `table_id` is 0 for keys of no table, and `index_id` is 0 unless the keys are index entries.
    """

    table_id: int
    index_id: int = 0
    is_meta: bool = False


class DifferingKeyExample(Struct, frozen=True):
    """A key that differs between a replayed log backup and a later backup or store.

    `commit_ts` is that of the key's version in the later backup or store, or 0 if it has none.
    """

    raw_key: bytes
    fault: ReplayFault
    commit_ts: int


class GroupDifferences(Struct):
    """Counts and examples of the keys of one table or index that a replayed log gets wrong.

    `first_ts` and `last_ts` bound the commits that are in the later backup or store but not in the
    log backup. They are 0 if there are no such commits. The other fields say from when the replay
    is wrong. None is set for a key of which the reference lacks a logged commit.

    - `lost_ts`: the first of those commits that the log should have, or 0.
    - `extra_ts`: the first time at which a key that only the replay has can be deleted, or 0.
    - `is_undated`: whether a difference has no time within the log, like a back-dated import.
    - `is_suspected`: whether a table's definition differs, but the log may be right.
    """

    counts: dict[ReplayFault, int] = {}
    examples: list[DifferingKeyExample] = []
    first_ts: int = 0
    last_ts: int = 0
    lost_ts: int = 0
    extra_ts: int = 0
    is_undated: bool = False
    is_suspected: bool = False

    @property
    def total(self) -> int:
        return sum(self.counts.values())

    def add(self, other: GroupDifferences) -> None:
        """Add the counts and examples of `other`, whose keys follow the keys counted so far."""
        for fault, count in other.counts.items():
            self.counts[fault] = self.counts.get(fault, 0) + count
        self.examples += other.examples[: MAX_EXAMPLES - len(self.examples)]
        self.first_ts = min(filter(None, (self.first_ts, other.first_ts)), default=0)
        self.last_ts = max(self.last_ts, other.last_ts)
        self.lost_ts = min(filter(None, (self.lost_ts, other.lost_ts)), default=0)
        self.extra_ts = min(filter(None, (self.extra_ts, other.extra_ts)), default=0)
        self.is_undated |= other.is_undated


class ReplayCounts(Struct):
    """The differences between a replayed log backup and its reference, a later backup or store.

    - `groups`: the keys that the replay gets wrong, by table or index.
    - `undecided`: the differing keys for which the reference itself may be wrong.
    - `newest_ts`: the newest commit that was seen in the reference.
    - `ahead_ts`: the newest replayed commit of a differing key that the reference does not have.
    """

    groups: dict[KeyGroup, GroupDifferences] = {}
    undecided: dict[KeyGroup, GroupDifferences] = {}
    newest_ts: int = 0
    ahead_ts: int = 0

    def add(self, other: ReplayCounts) -> None:
        """Add the differences in `other`, whose key ranges follow the ranges counted so far."""
        for own, more in ((self.groups, other.groups), (self.undecided, other.undecided)):
            for group, tally in more.items():
                own.setdefault(group, GroupDifferences()).add(tally)
        self.newest_ts = max(self.newest_ts, other.newest_ts)
        self.ahead_ts = max(self.ahead_ts, other.ahead_ts)


class Certainty(Struct, frozen=True):
    """The limits of comparing a replayed log backup with a later backup or store, as of `end_ts`.

    - `through`: the later backup or store may be missing commits after this timestamp.
    - `unsure`: the keys for which it may be missing commits of any time.
    - `forgets`: whether it may have lost keys that were deleted or replaced after `end_ts`.
    - `meta_since`: the base backup's end timestamp, if the base has no TiDB meta keys. The replay
      is then not expected to have older meta keys.
    - `start_ts`: the log's commits after this time are applied.
    """

    end_ts: int
    through: int
    unsure: KeySet = NO_KEYS
    forgets: bool = False
    meta_since: int = 0
    start_ts: int = 0


class _KeyStates(Struct, frozen=True):
    """Two arrays with an item per key: whether it has a value, and its last commit_ts (or 0)."""

    exists: Mask
    commit_ts: U64


def count_differences(
    base: Iterator[PairBatch],
    logged: Iterator[PairBatch],
    later: Iterator[PairBatch],
    certainty: Certainty,
    advance: Callable[[int, int], None],
) -> ReplayCounts:
    """Apply the changes `logged` to the data `base`, and count the keys that differ from `later`.

    All three are sorted streams of batches, which may include deletes. `certainty` decides which
    differences prove a fault of the log backup. `advance` receives the keys and bytes read.
    """
    found = ReplayCounts()
    for step in aligned([base, logged, later]):
        replayed, changes, theirs = (step.get(number) for number in range(3))
        if changes is not None:
            replayed = changes if replayed is None else replayed.overlaid(changes)
        if theirs is not None:
            advance(len(theirs), theirs.size)
        _count(found, *_differing(replayed, theirs), certainty)
    return found


def _differing(
    ours: PairBatch | None, theirs: PairBatch | None
) -> tuple[ByteStrings, _KeyStates, _KeyStates]:
    """Find the keys whose visible values differ between two batches; None is an empty batch.

    Return (sorted keys, their states in `ours`, their states in `theirs`).
    """
    if ours is None or theirs is None:
        keys = (ours or theirs or PairBatch.of([])).keys
    elif ours.keys.equals(theirs.keys):
        keys = ours.keys
    else:
        keys = ours.overlaid(theirs).keys
    (one, one_values), (other, other_values) = _at(keys, ours), _at(keys, theirs)
    differs = one.exists != other.exists
    if len(both := np.flatnonzero(one.exists & other.exists)):
        differs[both] = unequal(one_values.take(both), other_values.take(both))
    one, other = (
        _KeyStates(each.exists[differs], each.commit_ts[differs]) for each in (one, other)
    )
    return keys.take(differs), one, other


def _at(keys: ByteStrings, batch: PairBatch | None) -> tuple[_KeyStates, ByteStrings]:
    """Look up `keys` in `batch`, and return (each key's existence and commit_ts, its value).

    `keys` must be sorted and include all keys of `batch`. The value of an absent key is arbitrary.
    """
    if batch is None:
        return _KeyStates(np.zeros(len(keys), np.bool_), np.zeros(len(keys), np.uint64)), keys
    if len(batch) == len(keys):
        return _KeyStates(~batch.is_deleted, batch.commit_ts), batch.values
    at, is_found = search(batch.keys, keys)
    at = np.minimum(at, len(batch) - 1)
    side = _KeyStates(is_found & ~batch.is_deleted[at], batch.commit_ts[at] * is_found)
    return side, batch.values.take(at)


def _count(
    found: ReplayCounts,
    keys: ByteStrings,
    ours: _KeyStates,
    theirs: _KeyStates,
    certainty: Certainty,
) -> None:
    if not len(keys):
        return
    is_ahead = ours.commit_ts > theirs.commit_ts
    may_lag = (ours.commit_ts > certainty.through) | _within(keys, certainty.unsure)
    is_undecided = (is_ahead & may_lag) | (theirs.commit_ts > certainty.end_ts)
    if certainty.forgets:
        is_undecided |= theirs.commit_ts == 0
    counts = ~is_undecided
    if certainty.meta_since:
        is_older = (ours.commit_ts == 0) & (theirs.commit_ts <= certainty.meta_since)
        counts &= ~(is_older & _within(keys, META_KEYS))
    found.ahead_ts = max(found.ahead_ts, int(ours.commit_ts[is_ahead & counts].max(initial=0)))
    _tally(found.groups, keys, np.flatnonzero(counts), ours, theirs, certainty.start_ts)
    _tally(found.undecided, keys, np.flatnonzero(is_undecided), ours, theirs, certainty.start_ts)


def _tally(
    tallies: dict[KeyGroup, GroupDifferences],
    keys: ByteStrings,
    rows: I64,
    ours: _KeyStates,
    theirs: _KeyStates,
    start_ts: int,
) -> None:
    """Count the differing `keys` at the positions `rows` in `tallies`, by table or index.

    `ours` has the keys' states after the log replay, and `theirs` in the later backup or store.
    """
    faults = {
        ReplayFault.MISSING: ~ours.exists,
        ReplayFault.EXTRA: ~theirs.exists,
        ReplayFault.WRONG: ours.exists & theirs.exists,
    }
    unlogged = theirs.commit_ts * (theirs.commit_ts > ours.commit_ts)
    is_lost = (theirs.commit_ts >= ours.commit_ts) & (theirs.commit_ts > start_ts)
    is_undated = theirs.exists & (np.maximum(ours.commit_ts, theirs.commit_ts) <= start_ts)
    for group, first, stop in _groups(keys.take(rows)):
        own = rows[first:stop]
        times = unlogged[own][unlogged[own] > 0]
        tally = GroupDifferences(
            {fault: count for fault, mask in faults.items() if (count := int(mask[own].sum()))},
            [
                DifferingKeyExample(keys[row], fault, int(theirs.commit_ts[row]))
                for row in own[:MAX_EXAMPLES].tolist()
                for fault, mask in faults.items()
                if mask[row]
            ],
            *((int(times.min()), int(times.max())) if len(times) else ()),
        )
        if len(lost := own[is_lost[own]]):
            tally.lost_ts = int(theirs.commit_ts[lost].min())
        if len(extra := own[~theirs.exists[own]]):
            tally.extra_ts = int(ours.commit_ts[extra].min()) + 1
        tally.is_undated = bool(is_undated[own].any())
        tallies.setdefault(group, GroupDifferences()).add(tally)


def _within(keys: ByteStrings, wanted: KeySet) -> Mask:
    mask = np.zeros(len(keys), np.bool_)
    for each in wanted.within(KeyRange(keys[0], keys[len(keys) - 1] + b"\0")).ranges:
        mask[bisect_left(keys, each.start_key) : bisect_left(keys, each.end_key)] = True
    return mask


def _groups(keys: ByteStrings) -> Iterator[tuple[KeyGroup, int, int]]:
    """Split sorted keys by table and index, and yield (group, start position, stop position)."""
    first = 0
    while first < len(keys):
        key, stop = keys[first], first + 1
        if (part := part_of(key)) is not None:
            stop = max(stop, bisect_left(keys, part.end, first))
            yield KeyGroup(part.table_id, part.index_id or 0), first, stop
        else:
            is_meta = key.startswith(META)
            yield KeyGroup(_described_table(key) if is_meta else 0, 0, is_meta), first, stop
        first = stop


def _described_table(meta_key: bytes) -> int:
    """Return the ID of the table whose definition or counter a meta key holds, or 0."""
    try:
        kind, _, number = split_hash_key(meta_key)[1].partition(b":")
    except CorruptionError:
        return 0  # The key holds a string, such as the schema version.
    return int(number) if (kind == b"Table" or kind in KINDS) and number.isdigit() else 0
