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
from bkctl.repository.backupmeta.key_set import ALL_KEYS, NO_KEYS, CoveredKeys, KeySet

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
        """Build the mapping from pairs of a recovery point and a key set.

        A key that is in several of the sets gets the earliest of their recovery points.
        """
        by_time: dict[int, KeySet] = {}
        for ts, keys in entries:
            by_time[ts] = by_time.get(ts, NO_KEYS) | keys
        parts: list[tuple[int, KeySet]] = []
        known = NO_KEYS
        for ts in sorted(by_time):
            if own := by_time[ts] - known:
                parts.append((ts, own))
                known = known | own
        return cls(tuple((ts, keys) for ts, keys in reversed(parts) if ts))

    @property
    def keys(self) -> KeySet:
        """All keys for which the backup is known to have every write up to some timestamp."""
        return self.since(1)

    def since(self, ts: int) -> KeySet:
        """Return the keys for which the backup has every write up to at least timestamp `ts`."""
        return KeySet.of(r for at, keys in self.parts if at >= ts for r in keys.ranges)

    def least(self, keys: KeySet = ALL_KEYS) -> int:
        """Return the latest timestamp up to which the backup has every write to all of `keys`.

        Return 0 if no such timestamp is known for one of the keys.
        """
        if not keys or keys - self.keys:
            return 0
        return next((ts for ts, own in reversed(self.parts) if own & keys), 0)

    def annotate(self, covered: Iterable[CoveredKeys]) -> tuple[CoveredKeys, ...]:
        """Label each of a backup's key ranges with the timestamp up to which it has every write.

        Return copies of the ranges in `covered`, with that timestamp in their `through` field. A
        range is split if the timestamp differs among its keys.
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
        """Return the timestamps up to which keys have all writes after the next backup.

        This object describes the backup chain so far. `covered` lists the key ranges that the next
        backup of the chain contains.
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


def infer_recovery_point(report: Report | None, end_ts: int, *, is_own: bool = True) -> int:
    """Infer the timestamp up to which a backup has every write, for backups that do not record it.

    Return 0 if the timestamp is unknown. `is_own` says whether bkctl took the backup; backups taken
    by br never have a report.
    """
    if report is None:
        return 0 if is_own else end_ts
    if report.minority or report.lost or any(map(_reports_unread_raft_log, report.notes)):
        return 0
    if report.started_at and is_in_future(end_ts, report.started_at):
        return max(0, compose(max(0, int(report.started_at * 1000))) - IN_FLIGHT)
    return end_ts


def _reports_unread_raft_log(note: str) -> bool:
    return note.startswith("the raft log was not read")
