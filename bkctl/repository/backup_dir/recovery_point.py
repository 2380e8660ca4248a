"""Track the recovery point of each key range: the timestamp up to which no write is missing.

    backup     keys   start  through      recovery points after restoring
    full       A B    0      10           A 10   B 10
    incr 1     A      10     20           A 20   B -      B's state at 20 is unknown
    incr 2     A      20     - (unknown)  A -    B -
    incr 3     A B    0      40           A 40   B 40     full data: earlier backups don't matter

Every reason why a backup may be incomplete is expressed as a lower recovery point. It alone decides
whether a backup can be a base, counts as the newest, or can replace another backup.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.tso import IN_FLIGHT, compose, is_in_future
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.repository.backup_dir.report import NoteKind
from bkctl.repository.backupmeta.covered_keys import CoveredKeys

if TYPE_CHECKING:
    from bkctl.repository.backup_dir.report import Report


class RecoveryPoints(Struct, frozen=True):
    """Maps keys to their recovery point, the TSO up to which a backup has all their writes.

    Each entry of `parts` is a recovery point and the set of keys that have it. The entries are
    ordered newest first and do not overlap. A key that is in no entry has no recovery point.
    """

    parts: tuple[tuple[int, KeySet], ...] = ()

    @classmethod
    def of(cls, entries: Iterable[tuple[int, KeySet]]) -> RecoveryPoints:
        """Build a RecoveryPoints from (timestamp, keys) pairs.

        Each pair says that the backup has every write to those keys up to that timestamp. A key
        that is in several pairs gets the earliest timestamp.
        """
        by_time: dict[int, list[KeyRange]] = {}
        for ts, keys in entries:
            by_time.setdefault(ts, []).extend(keys.ranges)
        parts = _disjoint([(ts, KeySet.of(by_time[ts])) for ts in sorted(by_time)])
        return cls(tuple((ts, keys) for ts, keys in reversed(parts) if ts))

    @property
    def keys(self) -> KeySet:
        """The keys that have a recovery point: a timestamp up to which no write is missing."""
        return self.since(1)

    def since(self, ts: int) -> KeySet:
        """Return the keys for which the backup has every write up to at least timestamp `ts`."""
        return KeySet.of(r for at, keys in self.parts if at >= ts for r in keys.ranges)

    def least(self, keys: KeySet = ALL_KEYS) -> int:
        """Return the earliest recovery point among `keys`, or 0 if one of the keys has none.

        Up to that timestamp, the backup has every write to every one of the keys.
        """
        if not keys or keys - self.keys:
            return 0
        return next((ts for ts, own in reversed(self.parts) if own & keys), 0)

    def annotate(self, covered: Iterable[CoveredKeys]) -> tuple[CoveredKeys, ...]:
        """Return copies of the key ranges `covered`, with `through` set to their recovery point.

        The recovery point is the timestamp up to which the backup has every write to a key. A range
        whose keys have different recovery points is split.
        """
        found: list[CoveredKeys] = []
        for each in covered:
            remaining = KeySet((each.keys,))
            for ts, keys in self.parts:
                own = keys.within(each.keys)
                found += (replace(each, keys=part, through=ts) for part in own.ranges)
                remaining = remaining - own
            found += (replace(each, keys=part, through=0) for part in remaining.ranges)
        return tuple(sorted(found, key=lambda each: each.keys.start_key))

    def after(self, covered: Iterable[CoveredKeys]) -> RecoveryPoints:
        """Return the recovery points of a backup chain after one more backup is appended to it.

        `self` holds the chain's current recovery points. `covered` lists the key ranges in the
        appended backup.
        """
        by_time_range: dict[tuple[int, int], list[CoveredKeys]] = {}
        for each in covered:
            # A range that was compared with the base also has all data that the base was missing.
            start_ts = 0 if each.is_compared else each.start_ts
            by_time_range.setdefault((start_ts, each.through or 0), []).append(each)
        entries = []
        for (start_ts, through), own in by_time_range.items():
            keys = KeySet.of(each.keys for each in own)
            if start_ts:
                # There must be no gap between the previous recovery point and this backup's start.
                baseless = keys - self.since(start_ts)
                entries.append((0, baseless))
                keys = keys - baseless
            entries.append((through, keys))
        return RecoveryPoints.of(entries)


NOT_COMPLETE = RecoveryPoints()
UNKNOWN_TIME = 1
"""The recovery point of keys that are all there, although no time is known to be complete."""


def infer_recovery_point(report: Report | None, end_ts: int, *, is_own: bool = True) -> int:
    """Estimate the timestamp up to which a backup has every write; return 0 if it is unknown.

    Use this if the backup's report.json does not state that timestamp, or if `report` is None.
    `end_ts` is the backup's end timestamp. `is_own` is True if bkctl took the backup, and False if
    br did.
    """
    if report is None:
        return 0 if is_own else end_ts
    if report.minority or report.is_damaged or report.noted(NoteKind.UNREAD_RAFT_LOG):
        return 0
    if report.started_at and is_in_future(end_ts, report.started_at):
        return max(0, compose(max(0, int(report.started_at * 1000))) - IN_FLIGHT)
    return end_ts


def _disjoint(parts: list[tuple[int, KeySet]]) -> list[tuple[int, KeySet]]:
    """Make (timestamp, keys) pairs disjoint: each key stays only in the first pair that has it.

    Pairs without keys are dropped. The list is split recursively for speed, because each of many
    thousand Regions may have its own timestamp.
    """
    if len(parts) <= 1:
        return [part for part in parts if part[1]]
    first, second = parts[: len(parts) // 2], parts[len(parts) // 2 :]
    known = KeySet.of(each for _, keys in first for each in keys.ranges)
    return _disjoint(first) + _disjoint([(ts, keys - known) for ts, keys in second])
