"""Finds a section's changes from its digest and sketch, without the chain's older backups.

The digest describes the chain at a timestamp H, which is the chain's end T or earlier. One scan
divides the store's versions there:

    the chain at H    =   the store's versions that were visible at H   +   the lost ones
    the changes       =   the visible versions after H, compared with these three together:
                          the lost versions, those that are no longer visible, the backups after H

The first line is proved by the digest. The sketch only suggests which versions GC has removed, and
their hashes are computed again from the suggested keys. The second line is the usual comparison
(`bkctl.mvcc.scan.changed_records`), less the versions of H that are still visible. Those are in
the chain too, unless a backup after H has their key, which fails the proof.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator

import numpy as np

from bkctl.codec.sorted_strings import search
from bkctl.codec.strings import U64, ByteStrings
from bkctl.errors import CorruptionError, StorageError, unreadable_base
from bkctl.mvcc.entries.key_digest import add_digests
from bkctl.mvcc.entries.key_sketch import Sketch, room_of, size_for
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.version_batch import WriteRecords
from bkctl.mvcc.format.write import DELETE, PUT
from bkctl.mvcc.scan.changed_files import MAX_HELD_BYTES
from bkctl.mvcc.scan.changed_overlay import Batch, JoinedBatches, held_size
from bkctl.mvcc.scan.changed_records import WRITES, ChangedRecords
from bkctl.mvcc.scan.changed_sections import Parts, Section, SectionWriter
from bkctl.mvcc.scan.changed_values import ChainRecordSource
from bkctl.mvcc.scan.visible_versions import DecidedKeys, Picker

# No visible version has the key and timestamp of one that is gone, so any put stands for it.
_ANY_PUT = bytes([PUT, 1])


class SectionScan:
    """One scan of a section, whose digest describes the chain at the timestamp `ts`.

    - `later`: the visible versions after `ts`, or None if they took too much memory.
    - `lacks_sketch`: whether `find_lost` has failed because the stored sketch is unavailable.
    """

    def __init__(self, section: Section, ts: int, writer: SectionWriter) -> None:
        """`writer` gets the versions that are visible now."""
        self._section, self._ts, self._writer = section, np.uint64(ts), writer
        self.later: list[Batch] | None = []
        self.lacks_sketch = False
        self._room, self._is_provable = MAX_HELD_BYTES, bool(section.digest)
        self._saved: list[tuple[bytes, bytes]] = []
        self._replaced: list[ByteStrings] = []
        self._decided, self._words = DecidedKeys(), list[U64]()
        self._count, self._digest = 0, add_digests(())

    def hold_saved(self, backups: ChainRecordSource | None) -> None:
        """Read the `backups` after `ts`, or None if the chain has no such backups of its own.

        If they do not fit in memory, the older ones add little to a comparison with the chain.
        """
        room = MAX_HELD_BYTES
        try:
            while backups is not None and room >= 0 and (batch := backups.take()) is not None:
                room -= held_size(*batch)
                self._saved += zip(batch[0].tolist(), batch[1].tolist(), strict=True)
        except (CorruptionError, StorageError) as e:
            raise unreadable_base(e) from None
        self._is_provable &= backups is not None and room >= 0

    def read(self, picker: Picker, reads: Iterable[Batch]) -> None:
        """Scan all write records of the section; `picker` selects those that are visible now."""
        hashes, kept = self._writer.hashes, 0
        saved = ByteStrings.of(list(dict.fromkeys(key[:-TS_SIZE] for key, _ in self._saved)))
        for keys, values in reads:
            picked = picker.look_at(keys, values)
            is_parsed = len(picked.candidates) == len(keys)
            records = picked.records if is_parsed else WriteRecords.read(values, picked.types)
            versions = hashes.hash_records(keys, records)
            is_visible = np.zeros(len(keys), np.bool_)
            is_visible[picked.candidates.take(picked.rows)] = True
            is_put, is_old = picked.types == PUT, picked.keys.commit_ts <= self._ts
            decides = is_old & (is_put | (picked.types == DELETE))
            was_visible = is_old & is_put & self._decided.undecided(picked.keys.is_new, decides)
            self._decided.carry_over(picked.keys.is_new, decides)
            self._writer.add(versions, is_visible & is_put)
            numbers, is_kept = versions.numbers[was_visible], was_visible & is_visible
            self._digest = add_digests((self._digest, hashes.digest_of(numbers)))
            self._count, kept = self._count + len(numbers), kept + int(np.count_nonzero(is_kept))
            if self._section.sketch and self._count < self._section.count:
                self._words.append(versions.words(was_visible))
            if len(saved) and _has_any(keys.take(is_kept).trimmed(0, TS_SIZE), saved):
                self._is_provable = False
            later = np.flatnonzero(is_visible & ~is_old)
            self._hold((keys.take(later), values.take(later)), keys.take(was_visible & ~is_kept))
        self._writer.replaced += max(0, self._section.count - kept)

    def _hold(self, later: Batch, replaced: ByteStrings) -> None:
        self._room -= held_size(*later) + int(replaced.lengths.sum())
        if self.later is None or self._room < 0:
            self.later = None
            return
        if len(later[0]):
            self.later.append((later[0].compact(), later[1].compact()))
        if len(replaced):
            self._replaced.append(replaced.compact())

    def find_lost(self, parts: Parts) -> list[bytes] | None:
        """Return the versioned keys that the store has lost, or None if the digest proves none."""
        section, hashes = self._section, self._writer.hashes
        if self._is_provable and self._digest == section.digest:
            return []
        count = section.count - self._count
        if not (self._is_provable and section.sketch and 0 < count <= 2 * room_of(section.size)):
            return None
        levels = len(section.sketch.sizes)
        for level in range(1, levels + 1):
            size = section.size >> levels - level
            if size < min(size_for(count), section.size):
                continue
            try:
                sketch = Sketch.decode(parts.load_parts(section.sketch, level) or [b""], size)
            except ValueError:
                self.lacks_sketch = True
                return None
            if lost := sketch.lacking_in(self._words, count, hashes.numbers):
                found = add_digests((self._digest, hashes.digest_of(lost[1])))
                return lost[0] if found == section.digest else None
        return None

    def compare(self, later: list[Batch], lost: list[bytes]) -> Iterator[Batch]:
        """Yield the changes, given the `later` versions and the result of `find_lost`."""
        gone = (*lost, *(key for keys in self._replaced for key in keys.tolist()))
        records = sorted([*self._saved, *((key, _ANY_PUT) for key in gone)])
        chain = ByteStrings.of([e[0] for e in records]), ByteStrings.of([e[1] for e in records])
        ours, theirs = JoinedBatches(iter(later)), JoinedBatches(iter([chain] if records else []))
        changed = ChangedRecords(iter(ours.take, None), theirs, WRITES, self._writer.hashes)
        return iter(changed.take, None)


def _has_any(keys: ByteStrings, sought: ByteStrings) -> bool:
    """Return whether two sorted batches have a key in common."""
    if not len(keys):
        return False
    first, stop = bisect_left(sought, keys[0]), bisect_right(sought, keys[len(keys) - 1])
    return first < stop and bool(search(keys, sought.slice(first, stop))[1].any())
