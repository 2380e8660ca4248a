"""Interprets the versions from before the GC safe point that no compaction has removed yet.

TiKV's compaction filter works on a few SST files at a time, so any old version can be gone, except
the last one at the safe point if that is a Put. It deletes a value from the default CF before the
write record disappears. Source: TiKV's `gc_worker/compaction_filter.rs`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain

from msgspec.structs import replace

from bkctl.codec.strings import ByteStrings
from bkctl.errors import MissingValueError
from bkctl.history.model import KeyHistory, Version
from bkctl.history.sources.write_records import Batch
from bkctl.mvcc.format.keys import TS_SIZE, decode_ts
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END


def remains_of(keys: Iterable[KeyHistory], start_ts: int, safe_point: int) -> Iterator[KeyHistory]:
    """Yield key histories that start from each key's oldest version that survived GC."""
    for each in keys:
        oldest, versions = split_oldest(each, safe_point)
        if oldest and SCHEMAS <= each.key < SCHEMAS_END:
            # A table's oldest remaining definition stands in for those before it.
            versions = chain([replace(oldest, commit_ts=start_ts), oldest], versions)
        if first := next(versions, None):
            before = oldest.value if oldest else each.before or None
            yield KeyHistory(each.key, before, chain([first], versions))


def split_oldest(key: KeyHistory, safe_point: int) -> tuple[Version | None, Iterator[Version]]:
    """Split a key's versions into the oldest write, if its old value is unknown, and the rest.

    The old value is unknown if GC up to `safe_point` may have removed it; otherwise the first
    result is None. Versions whose own value GC has removed are left out.
    """
    versions = (each for each in key.versions if each.value != b"")
    for each in () if key.before else versions:
        if each.commit_ts > safe_point:
            return None, chain([each], versions)
        if not each.is_lock:
            return each, versions
    return None, versions


def fetch_remaining(
    fetch: Callable[[ByteStrings], Iterable[Batch]], safe_point: int, keys: ByteStrings
) -> Iterator[Batch]:
    """Fetch the default CF values of `keys`, with an empty value for each that GC has removed.

    Raise CorruptionError for a value that is unreadable, or missing although it is newer than
    `safe_point`.
    """
    done, size = 0, len(keys)
    while done < len(keys):
        try:
            for batch in fetch(keys.slice(done, min(done + size, len(keys)))):
                done += len(batch[0])
                yield batch
            size *= 2
        except MissingValueError:
            if size == 1:
                if decode_ts(keys[done][-TS_SIZE:]) > safe_point:
                    raise
                yield keys.slice(done, done + 1), ByteStrings.of([b""])
                done += 1
            size = 1
