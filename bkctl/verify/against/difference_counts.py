"""Count the keys that differ between a backup and a store, and keep the first few as examples."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec import Struct
from msgspec.structs import asdict, replace

from bkctl.keys import ALL_KEYS, NO_KEYS, KeyRange, KeySet
from bkctl.verify.against.causes import (
    COLLECTED_BEFORE_END,
    COLLECTED_PAST_END,
    SINCE,
    DifferenceCause,
)

SHOWN_DIFFERENCES = 10


class KeyDifference(Struct, frozen=True):
    """One key whose data in a backup does not match its data in the store.

    `what` says how the data differs, for example that the store does not have the key. `cause` says
    why. It is None unless the backup was compared together with its base backups.
    """

    raw_key: bytes
    what: str
    cause: DifferenceCause | None = None


class CauseCount(Struct, frozen=True):
    """The number of keys that differ between backup and store for one cause, with examples.

    `last` is the last of them, or empty if it is unknown.
    """

    total: int
    first: tuple[KeyDifference, ...]
    last: bytes = b""

    @property
    def keys(self) -> KeyRange:
        """A range of raw user keys that has all of these keys."""
        last = self.first[-1].raw_key if len(self.first) == self.total else self.last
        return KeyRange(self.first[0].raw_key, last and last + b"\0")


Counts = dict[DifferenceCause, CauseCount]


class DifferenceCounter:
    """Counts the keys that differ between a backup chain and a store, separately for each cause."""

    def __init__(self) -> None:
        self._found: dict[DifferenceCause, tuple[int, list[KeyDifference]]] = {}
        self._last: dict[DifferenceCause, bytes] = {}

    def add(self, found: KeyDifference) -> None:
        """Count a key that differs between backup and store; keys must be added in order."""
        cause = found.cause or DifferenceCause.UNKNOWN
        total, first = self._found.get(cause, (0, []))
        if len(first) < SHOWN_DIFFERENCES:
            first.append(found)
        self._found[cause] = total + 1, first
        self._last[cause] = found.raw_key

    def counts(self) -> Counts:
        """Return the number of differing keys and the first few of them, for each cause."""
        return {
            cause: CauseCount(total, tuple(first), self._last[cause])
            for cause, (total, first) in self._found.items()
        }


class Since(Struct, frozen=True):
    """Counts of keys that cannot be verified, because the store no longer has their old state.

    - `changed`: keys for which the store has only versions newer than the backup.
    - `gone`: keys of which the store has no version at all. They may have been deleted after
      the backup and then garbage-collected.
    - `expired`: RawKV keys whose TTL has ended.
    """

    changed: int = 0
    gone: int = 0
    expired: int = 0

    def __bool__(self) -> bool:
        return bool(self.changed or self.gone or self.expired)


class Differences(Struct, frozen=True):
    """A summary of the keys that differ between a backup and a store.

    - `total`: the number of differing keys.
    - `first`: the first few of those keys, as examples.
    - `causes`: the number per cause if a backup chain was compared, and None otherwise.
    - `since`: counts of keys that the store changed after the backup. They can no longer be
      compared, and are not differences.
    - `alone`: why an incremental backup was compared without its base backups.
    - `keys`: ranges that have all differing keys.
    """

    total: int
    first: tuple[KeyDifference, ...]
    causes: dict[DifferenceCause, int] | None = None
    since: Since = Since()
    alone: str = ""
    keys: KeySet = NO_KEYS

    def to_json_dict(self) -> dict[str, object]:
        """Return the `differences` object of `verify --json`."""
        document: dict[str, object] = {
            "total": self.total,
            "first": [
                {"key": each.raw_key.hex().upper(), "what": each.what}
                | ({"cause": each.cause.value} if each.cause is not None else {})
                for each in self.first
            ],
        }
        if self.causes is not None:
            document["causes"] = {cause.value: count for cause, count in self.causes.items()}
            document["since"] = asdict(self.since)
        if self.alone:
            document["alone"] = self.alone
        return document


def add_up(alone: Iterable[CauseCount]) -> Differences:
    """Sum the per-range counts of keys that differ between a single backup and a store.

    The first few keys are kept as examples.
    """
    total, first, keys = 0, list[KeyDifference](), list[KeyRange]()
    for count in alone:
        if count.total:
            keys.append(count.keys if count.first else ALL_KEYS.span)
        total += count.total
        first += count.first[: SHOWN_DIFFERENCES - len(first)]
    return Differences(total, tuple(first), keys=KeySet.of(keys))


def add_up_chain(
    alone: Differences, counted: Sequence[Counts], is_collected: bool | None
) -> Differences:
    """Add up the differences between a backup chain and a store over all key ranges.

    - `alone`: the differences in ranges where only the newest backup could be compared.
    - `counted`: for each other range, its differences grouped by cause.
    - `is_collected`: whether the GC safe point has passed the backup's end, or None if unknown.
      If unknown, it counts as passed if some key has only versions newer than the backup.
    """
    if is_collected is None:
        is_collected = any(DifferenceCause.CHANGED_SINCE in counts for counts in counted)
    by_safe_point = COLLECTED_PAST_END if is_collected else COLLECTED_BEFORE_END
    totals, first = Counter({DifferenceCause.UNKNOWN: alone.total}), list(alone.first)
    keys = list(alone.keys.ranges)
    for counts in counted:
        for found, count in counts.items():
            cause = by_safe_point.get(found, found)
            totals[cause] += count.total
            if cause not in SINCE:
                first += (replace(each, cause=cause) for each in count.first)
                keys.append(count.keys)
    causes = {
        cause: totals[cause] for cause in DifferenceCause if totals[cause] and cause not in SINCE
    }
    first.sort(key=_difference_key)
    since = Since(*(totals[cause] for cause in SINCE))
    shown = tuple(first[:SHOWN_DIFFERENCES])
    return Differences(sum(causes.values()), shown, causes, since, keys=KeySet.of(keys))


def _difference_key(difference: KeyDifference) -> bytes:
    return difference.raw_key
