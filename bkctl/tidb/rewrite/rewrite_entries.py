"""Rewrites the column and partition IDs inside batches of index values.

    up to 9 bytes   at most a handle
    longer          tail size (1) | [7D version] | [7F size (2) handle] | [7E partition ID (8)]
                    | [a format 2 row: strings that cannot be recovered from the key] | tail

Source: TiDB's tablecodec package.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from bkctl.codec.string_assembly import concatenated, replaced, substrings
from bkctl.codec.strings import I64, U8, ByteStrings, Mask, every
from bkctl.errors import CorruptionError
from bkctl.tidb.rewrite.rewrite_rows import FORMAT_2, RowIds

NO_PARTITION = 0
"""Replaces an ID that no partition of the table has, as it could name another table now."""

_VERSION, _HANDLE, _PARTITION = 0x7D, 0x7F, 0x7E
_PLAIN_ENTRY = 9
_ID_SIZE = 8
_SIGN = 1 << 63


class EntryIds:
    """Replaces the column IDs and partition IDs in the values of index entries."""

    def __init__(self, ids: Mapping[int, int], partitions: Mapping[int, int]) -> None:
        is_unchanged = all(old == new for old, new in ids.items())
        self._texts = None if is_unchanged else RowIds(ids, {})
        pairs = np.array(sorted(partitions.items()), np.uint64).reshape(-1, 2) ^ np.uint64(_SIGN)
        self._old_partitions, self._new_partitions = pairs.T

    def renumber(self, entries: ByteStrings) -> ByteStrings:
        """Return index values with their new IDs; raise CorruptionError if one is malformed."""
        places = np.flatnonzero(entries.lengths > _PLAIN_ENTRY)
        if not len(places):
            return entries
        return replaced(entries, [(places, self._renumber_long(entries.take(places)))])

    def _renumber_long(self, entries: ByteStrings) -> ByteStrings:
        def byte_at(at: I64 | int) -> U8:
            return entries.data.take(entries.starts + at, mode="clip")

        def has_field(flag: int) -> Mask:
            found: Mask = (at < ends) & (byte_at(at) == flag)
            return found

        tails = byte_at(0)
        ends = entries.lengths - tails
        at = np.where((tails <= 1) & (byte_at(1) == _VERSION), 3, 1)
        handle_sizes = 256 * byte_at(at + 1).astype(np.int64) + byte_at(at + 2)
        at += (3 + handle_sizes) * has_field(_HANDLE)
        has_partition = has_field(_PARTITION)
        at += (1 + _ID_SIZE) * has_partition
        if (at > ends).any():
            raise CorruptionError("an index in the backup is corrupt: the index entry is truncated")
        if has_partition.any():
            entries = ByteStrings(entries.data.copy(), entries.starts, entries.lengths)
            self._replace_partitions(entries.data, (entries.starts + at - _ID_SIZE)[has_partition])
        if self._texts is None or not len(places := np.flatnonzero(has_field(FORMAT_2))):
            return entries
        some, at, ends = entries.take(places), at[places], ends[places]
        texts = self._texts.renumber(substrings(some, at, ends))
        new = concatenated(substrings(some, 0, at), texts, substrings(some, ends, some.lengths))
        return replaced(entries, [(places, new)])

    def _replace_partitions(self, data: U8, at: I64) -> None:
        ids = every(data, _ID_SIZE).view(">u8")
        old = ids[at].astype(np.uint64)
        is_known = np.isin(old, self._old_partitions)
        places = np.searchsorted(self._old_partitions, old[is_known])
        ids[at] = _SIGN + NO_PARTITION
        ids[at[is_known]] = self._new_partitions[places]
