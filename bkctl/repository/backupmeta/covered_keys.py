"""Records of the key ranges that a backup covers.

A key that a backup covers in full needs no older backup. A key that it covers from a start
timestamp needs a base backup that covers the key up to that timestamp.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from bkctl.codec.text.json_struct import Count, Hex, Sentence
from bkctl.keys import KeyRange, KeySet, assign_keys_to_ranges, overlapping


class CoveredKeys(Struct, frozen=True, omit_defaults=True):
    """A key range that a backup contains, with the time range of its data.

    - `start_ts`: the backup has the changes after this TSO, or all data if it is 0.
    - `through`: the TSO up to which no write is missing; 0 if unknown, None if not recorded.
    - `is_compared`: the store's data was compared with the previous backup to find the changes.
      The backup then also has changes whose timestamps are before `start_ts`.
    """

    keys: KeyRange
    start_ts: Count
    through: Count | None = None
    is_compared: bool = field(default=False, name="compared")


class ContentDigest(Struct, frozen=True, gc=False):
    """A digest of the data in one key range, used to detect whether the range has changed.

    For RawKV data, the digest is a hash of the key-value pairs (`bkctl.mvcc.entries.raw_digest`).
    For MVCC data, it is a sum of per-key digests (`bkctl.mvcc.entries.key_digest`). That sum may be
    followed by a description of the range's segments (`bkctl.mvcc.scan.changed_segments`).
    """

    keys: KeyRange
    digest: Hex


class UncoveredKeys(Struct, frozen=True):
    """A key range that was requested but is not in the backup, with the reason.

    `region_id` is 0 if the range belongs to no known Region.
    """

    keys: KeyRange
    region_id: Count
    reason: Sentence


class KeyReasons:
    """Looks up why keys are missing or possibly wrong, among sorted, disjoint key ranges.

    It uses binary search, because the backup of a corrupt store looks up tens of thousands of
    Regions.
    """

    def __init__(self, ranges: Sequence[UncoveredKeys]) -> None:
        self._all, self._ranges = ranges, [each.keys for each in ranges]

    def of(self, keys: Iterable[KeyRange]) -> list[UncoveredKeys]:
        """Return the lost or uncertain ranges that overlap the sorted `keys`, in key order."""
        places = (place for each in keys for place in overlapping(self._ranges, each))
        return [self._all[place] for place in dict.fromkeys(places)]


def without_lost_keys(
    covered: Iterable[CoveredKeys], lost: Iterable[UncoveredKeys]
) -> tuple[CoveredKeys, ...]:
    """Remove the keys `lost` to corruption from the key ranges that a backup contains.

    Return the remaining ranges.
    """
    gone = KeySet.of(each.keys for each in lost)
    if not gone:
        return tuple(covered)
    return tuple(
        replace(each, keys=keys)
        for each in covered
        for keys in (KeySet((each.keys,)) - gone.within(each.keys)).ranges
    )


def disjoint_lost_keys(lost: Sequence[UncoveredKeys], asked: KeySet) -> tuple[UncoveredKeys, ...]:
    """Merge overlapping reports of keys lost to corruption into disjoint ranges in key order.

    Only keys within `asked`, the keys that the user requested, are returned.
    """
    ranges = [each.keys for each in lost]
    return tuple(
        UncoveredKeys(keys, lost[number].region_id, lost[number].reason)
        for keys, number in assign_keys_to_ranges(asked & KeySet.of(ranges), ranges)
    )
