"""Find the keys in which GC may have removed a delete between two backups.

GC removes a delete, together with the versions that it hides, when a compaction rewrites the last
level. A segment is clear of that if both backups have recorded the same large files for it, and the
second has at most extended its digest (`bkctl.mvcc.scan.changed_scan`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import decode_data_key
from bkctl.mvcc.scan.changed_segments import Segment, decode_segments
from bkctl.regions.spans import keys_span
from bkctl.repository.backupmeta.covered_keys import ContentDigest


def rewritten_keys(earlier: Iterable[ContentDigest], later: Iterable[ContentDigest]) -> KeySet:
    """Return all keys but those that the `contents` of two backups show to be untouched by GC."""
    before = {each.keys: each for each in earlier}
    kept = (keys for e in later if e.keys in before for keys in _kept(before[e.keys], e))
    return ALL_KEYS - KeySet.of(kept)


def _kept(earlier: ContentDigest, later: ContentDigest) -> Iterator[KeyRange]:
    before = dict(_segments(earlier))
    for keys, new in _segments(later):
        old = before.get(keys)
        has_same_bulk = old and old.files and new.files and old.files.bulk == new.files.bulk
        if old and has_same_bulk and (new.history_ts or new.digest == old.digest):
            yield keys


def _segments(content: ContentDigest) -> Iterator[tuple[KeyRange, Segment]]:
    keys = content.keys
    segments = decode_segments(content.digest, *keys_span(keys, False)).segments
    cuts = [decode_data_key(each.start) for each in segments[1:]]
    return zip(map(KeyRange, [keys.start_key, *cuts], [*cuts, keys.end_key]), segments, strict=True)
