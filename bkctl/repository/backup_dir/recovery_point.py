"""Complete through: up to which timestamp all that a cluster acknowledged is there, key by key.

    backup     keys   since  through      what is restored from them is complete through
    full       A B    0      10           A 10   B 10
    incr 1     A      10     20           A 20   B -        B is no longer what it was at 20
    incr 2     A      20     - (unknown)  A -    B -
    incr 3     A B    0      40           A 40   B 40       taken in full: nothing before matters

Whatever makes a backup less than what it seems lowers this, and nothing else: whether it can be
built on, is the newest, or may take another one's place is asked here.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.tso import IN_FLIGHT, compose, is_ahead
from bkctl.repository.backupmeta.key_set import ALL_KEYS, NO_KEYS, CoveredKeys, KeySet

if TYPE_CHECKING:
    from bkctl.repository.backup_dir.report import Report


class Through(Struct, frozen=True):
    """For sets of keys that lie apart, the TSO that they are complete through; newest first.

    Keys that are in none are complete through no time.
    """

    parts: tuple[tuple[int, KeySet], ...] = ()

    @classmethod
    def of(cls, told: Iterable[tuple[int, KeySet]]) -> Through:
        """Put sets together; of a key that is in several, the least counts."""
        by_time: dict[int, KeySet] = {}
        for ts, keys in told:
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
        """All keys that are complete through some time."""
        return self.since(1)

    def since(self, ts: int) -> KeySet:
        """The keys that are complete through `ts` at least."""
        return KeySet.of(r for at, keys in self.parts if at >= ts for r in keys.ranges)

    def least(self, keys: KeySet = ALL_KEYS) -> int:
        """What all of some keys are complete through; 0 if any of them is not."""
        if not keys or keys - self.keys:
            return 0
        return next((ts for ts, own in reversed(self.parts) if own & keys), 0)

    def told(self, covered: Iterable[CoveredKeys]) -> tuple[CoveredKeys, ...]:
        """What a backup covers, with what of it is complete through when."""
        found: list[CoveredKeys] = []
        for each in covered:
            rest = KeySet((each.keys,))
            for ts, keys in self.parts:
                own = keys.within(each.keys)
                found += (replace(each, keys=part, through=ts) for part in own.ranges)
                rest = rest - own
            found += (replace(each, keys=part, through=0) for part in rest.ranges)
        return tuple(sorted(found, key=lambda each: each.keys.start_key))

    def after(self, covered: Iterable[CoveredKeys]) -> Through:
        """What a restored state is complete through once a backup is put over it."""
        by_window: dict[tuple[int, int], list[CoveredKeys]] = {}
        for each in covered:
            # What was compared goes with its base, whatever that lacks.
            start_ts = 0 if each.is_compared else each.start_ts
            by_window.setdefault((start_ts, each.through or 0), []).append(each)
        told = []
        for (start_ts, through), own in by_window.items():
            keys = KeySet.of(each.keys for each in own)
            if start_ts:
                # Nothing may be between what was there and where this begins.
                baseless = keys - self.since(start_ts)
                told.append((0, baseless))
                keys = keys - baseless
            told.append((through, keys))
        return Through.of(told)


NOT_COMPLETE = Through()


def told_through(report: Report | None, end_ts: int, *, is_own: bool = True) -> int:
    """What a backup that does not say so itself is complete through; 0 where nobody can tell.

    `is_own` is whether bkctl made it: what br leaves has no report.
    """
    if report is None:
        return 0 if is_own else end_ts
    if report.minority or report.lost or any(map(_tells_of_ignored_log, report.notes)):
        return 0
    if report.started_at and is_ahead(end_ts, report.started_at):
        return max(0, compose(max(0, int(report.started_at * 1000))) - IN_FLIGHT)
    return end_ts


def _tells_of_ignored_log(note: str) -> bool:
    return note.startswith("the raft log was not read")
