"""Records of the key ranges that a backup covers.

A key that a backup covers in full needs no older backup. A key that it covers from a start
timestamp needs a base backup that covers the key up to that timestamp.
"""

from __future__ import annotations

from msgspec import Struct, field

from bkctl.codec.json_struct import Count, Hex
from bkctl.keys import KeyRange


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
    reason: str
