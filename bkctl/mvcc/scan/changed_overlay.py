"""Extracts key lists and changes from the small SST files of adjacent segments, in one pass.

A segment often has only a few hundred records there, and a batch of those takes nearly as long as
one of thousands. The records of several segments are therefore decoded, hashed and filtered
together, and divided afterwards. `bkctl.mvcc.scan.changed_files` decides what they prove.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import pairwise

import numpy as np
from msgspec import Struct

from bkctl.codec.strings import ByteStrings
from bkctl.mvcc.entries.key_digest import KeySum
from bkctl.mvcc.format.version_batch import WriteRecords, decode_timestamps
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.mvcc.scan.overlay_records import OverlayRecords, hash_records
from bkctl.mvcc.scan.visible_versions import Picker
from bkctl.sst.read.batch_decoder import Columns
from bkctl.store.scan.merging_scan import sort_records

_RECORD_OVERHEAD = 200

Batch = tuple[ByteStrings, ByteStrings]


def held_size(keys: ByteStrings, values: ByteStrings) -> int:
    """Estimate the memory that records take until they are written."""
    return int(keys.lengths.sum() + values.lengths.sum()) + _RECORD_OVERHEAD * len(keys)


class NewCommits(Struct, frozen=True):
    """The commits in a segment's small files that are in the backup's time range.

    - `changes`: the keys and write records to back up, or None if there are none.
    - `history`: the digest of all puts and deletes, including those that a later one replaces.

    The other fields are those of `KeySum` and `Picker`, for all segments that were read together.
    """

    changes: Batch | None
    history: bytes
    has_imports: bool = False
    has_fenced: bool = False
    has_later_fence: bool = False


class OverlayPass:
    """Processes the records of adjacent segments, for a backup of the time `(since, end_ts]`."""

    def __init__(self, cuts: Sequence[bytes], since: int, end_ts: int, secret: bytes) -> None:
        """`cuts` are the first keys of all segments but the first; `secret` keys the hashes."""
        self._cuts, self._since, self._end_ts, self._secret = cuts, since, end_ts, secret

    def read(
        self, batches: Iterable[Columns], found: Sequence[OverlayRecords], room: int
    ) -> list[NewCommits] | None:
        """Add each segment's records to its element of `found`, and return its new commits.

        Each of `batches` is in key order. Return None if the commits take more than `room` bytes.
        Raise UnreadableError or CorruptionError if the records cannot be listed.
        """
        hashes, held = KeySum(self._secret), list[Columns]()
        for columns in batches:
            hashed = hash_records(hashes, columns)
            for records, (start, stop) in zip(found, self._spans(columns.keys), strict=True):
                records.add(hashed[:, start:stop])
            times = decode_timestamps(columns.keys)
            is_new = (times > np.uint64(self._since)) & (times <= np.uint64(self._end_ts))
            keys, values = columns.keys.take(is_new), columns.values.take(is_new)
            room -= held_size(keys, values)
            if len(keys) and room >= 0:
                held.append(Columns(keys, columns.trailers[is_new], values).compact())
        return None if room < 0 else self._commits(_shown(held))

    def _commits(self, batch: Batch | None) -> list[NewCommits]:
        picker, hashes = Picker(self._since, self._end_ts), KeySum(self._secret)
        if batch is None or (shown := picker.pick(*batch)) is None:
            nothing = NewCommits(
                None, hashes.digest(), False, picker.has_fenced, picker.has_later_fence
            )
            return [nothing] * (len(self._cuts) + 1)
        writes = WriteRecords.read(batch[1])
        numbers, commits = hashes.record_numbers(batch[0], writes), []
        flags = hashes.has_imports, picker.has_fenced, picker.has_later_fence
        for own, span in zip(self._spans(batch[0]), self._spans(shown.keys), strict=True):
            history, types = KeySum(self._secret), writes.types[slice(*own)]
            history.add_versions(numbers[slice(*own)], types == PUT, types == DELETE)
            changes = shown.keys.slice(*span), shown.values.slice(*span)
            commits.append(NewCommits(changes if changes[0] else None, history.digest(), *flags))
        return commits

    def _spans(self, keys: ByteStrings) -> Iterable[tuple[int, int]]:
        """Return the rows `[start, stop)` that each segment has in the sorted `keys`."""
        return pairwise([0, *(bisect_left(keys, cut) for cut in self._cuts), len(keys)])


def _shown(pieces: Sequence[Columns]) -> Batch | None:
    """Return the keys and write records that RocksDB shows, or None if there are none."""
    if not pieces:
        return None
    merged = sort_records(pieces)
    # A tombstone is empty.
    rows = np.flatnonzero(merged.keys.differs_from_previous(None) & (merged.values.lengths > 0))
    return (merged.keys.thinned(rows), merged.values.take(rows)) if len(rows) else None
