"""Find the keys in which a base backup plus a log differs from a later backup or a store.

    base       a1  b1  c1
    log            b2  c-  d2      the newest version of each key
    replayed   a1  b2      d2
    later      a1  b3      d2      b differs: the log lacks the commit at 3

Only values are compared, because a restore is right if a reader sees the same data. The commit
timestamps explain a difference, and show when the later side cannot prove one.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from enum import Enum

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
from bkctl.verify.files.file import Advance

MAX_EXAMPLES = 5


class ReplayFault(str, Enum):
    """The ways in which a point-in-time restore can restore a key incorrectly."""

    MISSING = "missing"
    EXTRA = "extra"
    WRONG = "wrong_value"


class KeyGroup(Struct, frozen=True, order=True):
    """The rows of a table or partition, one of its indexes, or meta keys.

    `table_id` is 0 for keys of no table, and `index_id` is 0 unless the keys are index entries.
    """

    table_id: int
    index_id: int = 0
    is_meta: bool = False


class DifferingKeyExample(Struct, frozen=True):
    """A differing key. `commit_ts` is that of the later side's version, or 0 if it has none."""

    raw_key: bytes
    fault: ReplayFault
    commit_ts: int


class GroupDifferences(Struct):
    """The differing keys of one group.

    `first_ts` and `last_ts` bound the commits that only the later side has, or are 0.
    """

    counts: dict[ReplayFault, int] = {}
    examples: list[DifferingKeyExample] = []
    first_ts: int = 0
    last_ts: int = 0

    @property
    def total(self) -> int:
        return sum(self.counts.values())

    def add(self, other: GroupDifferences) -> None:
        """Include the keys of `other`, which follow those counted so far."""
        for fault, count in other.counts.items():
            self.counts[fault] = self.counts.get(fault, 0) + count
        self.examples += other.examples[: MAX_EXAMPLES - len(self.examples)]
        self.first_ts = min(filter(None, (self.first_ts, other.first_ts)), default=0)
        self.last_ts = max(self.last_ts, other.last_ts)


class ReplayCounts(Struct):
    """The result for some key ranges.

    - `undecided`: the differing keys whose state the later side cannot prove.
    - `newest_ts`: the newest commit that was seen on the later side.
    - `ahead_ts`: the newest replayed commit of a differing key that the later side lacks.
    """

    groups: dict[KeyGroup, GroupDifferences] = {}
    undecided: dict[KeyGroup, GroupDifferences] = {}
    newest_ts: int = 0
    ahead_ts: int = 0

    def add(self, other: ReplayCounts) -> None:
        """Include the result of later key ranges."""
        for own, more in ((self.groups, other.groups), (self.undecided, other.undecided)):
            for group, tally in more.items():
                own.setdefault(group, GroupDifferences()).add(tally)
        self.newest_ts = max(self.newest_ts, other.newest_ts)
        self.ahead_ts = max(self.ahead_ts, other.ahead_ts)


class Certainty(Struct, frozen=True):
    """What the two sides can prove about the time `end_ts`.

    - `through`: the later side may lack commits after this, and any commit to `unsure` keys.
    - `forgets`: the later side may have lost keys that were deleted or replaced after `end_ts`.
    - `meta_since`: if the base has no meta keys, its end. Older meta keys are then not expected.
    """

    end_ts: int
    through: int
    unsure: KeySet = NO_KEYS
    forgets: bool = False
    meta_since: int = 0


class _KeyStates(Struct, frozen=True):
    """For each differing key, whether one side has a value, and its last commit, or 0."""

    exists: Mask
    commit_ts: U64


def count_differences(
    base: Iterator[PairBatch],
    logged: Iterator[PairBatch],
    later: Iterator[PairBatch],
    certainty: Certainty,
    advance: Advance,
) -> ReplayCounts:
    """Compare `base` after the changes `logged` with `later`. Each may include deletes."""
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
    """Return the keys whose visible values differ, in order, and their state on each side."""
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
    """Return the state and the value of each of `keys`, which include those of `batch`."""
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
    _tally(found.groups, keys, np.flatnonzero(counts), ours, theirs)
    _tally(found.undecided, keys, np.flatnonzero(is_undecided), ours, theirs)


def _tally(
    tallies: dict[KeyGroup, GroupDifferences],
    keys: ByteStrings,
    rows: I64,
    ours: _KeyStates,
    theirs: _KeyStates,
) -> None:
    """Add the differing keys at the positions `rows` to the tallies of their groups."""
    faults = {
        ReplayFault.MISSING: ~ours.exists,
        ReplayFault.EXTRA: ~theirs.exists,
        ReplayFault.WRONG: ours.exists & theirs.exists,
    }
    unlogged = theirs.commit_ts * (theirs.commit_ts > ours.commit_ts)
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
        tallies.setdefault(group, GroupDifferences()).add(tally)


def _within(keys: ByteStrings, wanted: KeySet) -> Mask:
    mask = np.zeros(len(keys), np.bool_)
    for each in wanted.within(KeyRange(keys[0], keys[len(keys) - 1] + b"\0")).ranges:
        mask[bisect_left(keys, each.start_key) : bisect_left(keys, each.end_key)] = True
    return mask


def _groups(keys: ByteStrings) -> Iterator[tuple[KeyGroup, int, int]]:
    """Yield each run of keys that belong to one group, with its bounds."""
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
