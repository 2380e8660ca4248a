"""Counts the keys in which a backup and a store differ, and keeps the first of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec import Struct
from msgspec.structs import asdict, replace

from bkctl.maintain.compare.causes import (
    COLLECTED_BEFORE_END,
    COLLECTED_PAST_END,
    SINCE,
    DifferenceCause,
)

SHOWN_DIFFERENCES = 10


class KeyDifference(Struct, frozen=True):
    """A raw user key that backup and store do not agree on; chains tell the cause."""

    raw_key: bytes
    what: str
    cause: DifferenceCause | None = None


class Count(Struct, frozen=True):
    """How many keys differ for one cause, and the first of them."""

    total: int
    first: tuple[KeyDifference, ...]


Counts = dict[DifferenceCause, Count]


class DifferenceCounter:
    """Counts differences by their causes."""

    def __init__(self) -> None:
        self._found: dict[DifferenceCause, tuple[int, list[KeyDifference]]] = {}

    def add(self, found: KeyDifference) -> None:
        """Count one more; they come in key order."""
        cause = found.cause or DifferenceCause.UNKNOWN
        total, first = self._found.get(cause, (0, []))
        if len(first) < SHOWN_DIFFERENCES:
            first.append(found)
        self._found[cause] = total + 1, first

    def counts(self) -> Counts:
        """What was counted."""
        return {cause: Count(total, tuple(first)) for cause, (total, first) in self._found.items()}


class Since(Struct, frozen=True):
    """Keys of which a store has no longer what they were at a backup's end.

    `changed` have a newer version. `gone` are not there: they were deleted since, or before, and
    nothing tells which. `expired` are raw pairs whose time to live is over.
    """

    changed: int = 0
    gone: int = 0
    expired: int = 0

    def __bool__(self) -> bool:
        return bool(self.changed or self.gone or self.expired)


class Differences(Struct, frozen=True):
    """In how many keys a backup and a store differ, and the first of them in key order.

    `causes` counts them by cause where a chain was compared, and is None otherwise. What cannot be
    told any more is in `since`, and no difference. `alone` says why an incremental backup was
    compared without what it builds on.
    """

    total: int
    first: tuple[KeyDifference, ...]
    causes: dict[DifferenceCause, int] | None = None
    since: Since = Since()
    alone: str = ""

    def to_json_dict(self) -> dict[str, object]:
        """Give the JSON object of `verify --json`."""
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


def add_up(alone: Iterable[Count]) -> Differences:
    """All differences of what was compared without a chain."""
    total, first = 0, list[KeyDifference]()
    for count in alone:
        total += count.total
        first += count.first[: SHOWN_DIFFERENCES - len(first)]
    return Differences(total, tuple(first))


def add_up_chain(
    alone: Differences, counted: Sequence[Counts], is_collected: bool | None
) -> Differences:
    """All differences of a chain, and of what it is not whole for, which was compared `alone`.

    `is_collected` is whether garbage collection has come past the backup's end; None is that nobody
    says. Then it shows by keys that have a newer version only.
    """
    if is_collected is None:
        is_collected = any(DifferenceCause.CHANGED_SINCE in counts for counts in counted)
    by_safe_point = COLLECTED_PAST_END if is_collected else COLLECTED_BEFORE_END
    totals, first = Counter({DifferenceCause.UNKNOWN: alone.total}), list(alone.first)
    for counts in counted:
        for found, count in counts.items():
            cause = by_safe_point.get(found, found)
            totals[cause] += count.total
            if cause not in SINCE:
                first += (replace(each, cause=cause) for each in count.first)
    causes = {
        cause: totals[cause] for cause in DifferenceCause if totals[cause] and cause not in SINCE
    }
    first.sort(key=_key_of)
    since = Since(*(totals[cause] for cause in SINCE))
    return Differences(sum(causes.values()), tuple(first[:SHOWN_DIFFERENCES]), causes, since)


def _key_of(difference: KeyDifference) -> bytes:
    return difference.raw_key
