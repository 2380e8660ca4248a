"""Computes the totals of a key range in a chain without decoding the full backup a second time.

    totals = those in the full backup's backupmeta - the pairs that later backups replace or delete
             + the later backups' pairs

Only the replaced pairs come from the loader, which decodes them for its validation. A record that
it drops or alters is therefore still counted as backupmeta has it, and causes a difference.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right

import numpy as np

from bkctl.clients.checksum import Sums
from bkctl.codec.sorted_strings import search
from bkctl.codec.strings import ByteStrings
from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.mvcc.entries.accounting import Accounting
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.raw_keys import encode_data_keys
from bkctl.mvcc.format.version_batch import WriteRecords
from bkctl.process import heartbeat
from bkctl.repository.read.backup_reader import merge_chain
from bkctl.repository.read.chain_excerpt import ChainExcerpt, reporting_damage
from bkctl.storage.base import Storage
from bkctl.verify.files.file import WRITE

# The changed keys of one range are held in memory, each with its position and its length.
_MOST_CHANGED_BYTES = 32 << 20
_KEY_OVERHEAD = 24


class ChangedSums:
    """Corrects the totals of a transactional full backup's files for the later backups."""

    def __init__(self, full: Sums, changed: ByteStrings, added: Accounting) -> None:
        """`changed` are the later backups' data keys without timestamps, and `added` their puts."""
        self._full, self._changed, self._added = full, changed, added
        self._removed, self._is_malformed = Accounting(), False

    @classmethod
    def read(cls, excerpt: ChainExcerpt, full: Sums, storage: Storage) -> ChangedSums | None:
        """Read the later backups. Return None if they change too many keys, or are damaged."""
        changed, size, added = [], 0, Accounting()
        later = [
            (each.open(storage, excerpt.cipher, reads_all=True), each.usable)
            for each in excerpt.layers[1:]
        ]
        try:
            with reporting_damage():
                for batch in merge_chain(later, excerpt.keys.start_key, excerpt.keys.end_key):
                    heartbeat.beat()
                    keys = encode_data_keys(batch.keys, 0).trimmed(0, TS_SIZE)
                    size += int(keys.lengths.sum()) + _KEY_OVERHEAD * len(keys)
                    if size > _MOST_CHANGED_BYTES:
                        return None
                    changed.append(keys)
                    is_put = ~batch.is_deleted
                    added.add_entries(keys.take(is_put).trimmed(1, 0), batch.values.take(is_put))
        except DamagedBackupError:  # The loader reports it, or else the comparison.
            return None
        return cls(full, ByteStrings.joined(changed) if changed else ByteStrings.of(()), added)

    def see(self, family: str, keys: ByteStrings, values: ByteStrings) -> None:
        """Take the next records, at least one, of a validated file of the full backup."""
        if int(keys.lengths.min()) <= TS_SIZE:
            self._is_malformed = True
            return
        keys, changed = keys.trimmed(0, TS_SIZE), self._changed
        first, stop = bisect_left(changed, keys[0]), bisect_right(changed, keys[len(keys) - 1])
        if first >= stop:
            return
        places, is_found = search(keys, changed.slice(first, stop))
        keys, values = keys.take(places[is_found]).trimmed(1, 0), values.take(places[is_found])
        if family == WRITE and len(keys):
            try:
                records = WriteRecords.read(values)
            except CorruptionError:
                self._is_malformed = True
                return
            short = np.flatnonzero(records.short_lengths >= 0)  # The others count in `default`.
            values = ByteStrings(records.data, records.short_starts, records.short_lengths)
            keys, values = keys.take(short), values.take(short)
        self._removed.add_entries(keys, values)

    def sums(self) -> Sums | None:
        """Return the chain's totals after `see` has had all records, unless one was malformed."""
        if self._is_malformed:
            return None
        new, old = self._added, self._removed
        kvs, size = new.total_kvs - old.total_kvs, new.total_bytes - old.total_bytes
        return self._full + Sums(new.crc64xor ^ old.crc64xor, kvs, size)
