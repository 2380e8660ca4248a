"""Rank stores that have lost WAL writes by their remaining records, one key range at a time.

Neither a Raft index nor a file's age says how much such a store has: each column family ends at its
own last flush. The store that knows the most keys of a range comes first. A deleted key is known,
so that an old store gains nothing from rows that were deleted later. The keys whose values
that store lacks are read from the next one.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING

from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.mvcc.check.lost_keys import raw_keys_between
from bkctl.regions.spans import keys_span
from bkctl.store.snapshot.probe_process import ask_reader

if TYPE_CHECKING:
    from bkctl.mvcc.check.known_keys import CountKeys, KnownKeyCount
    from bkctl.raft.salvaged_stores import SalvagedStores
    from bkctl.source.model.scope import Scope
    from bkctl.store.open_store import Source

# The limit on the further bounds that SST files contribute.
_MOST_BOUNDS = 4096


def rank_stores(
    stores: SalvagedStores,
    ranges: Sequence[KeyRange],
    scope: Scope,
    is_cancelled: Callable[[], bool],
) -> list[tuple[KeyRange, list[int]]]:
    """Rank damaged stores by how much data they still have in the sorted key `ranges`.

    The ranges are split at SST file boundaries. Return (subrange, store indexes) pairs, in which
    the most complete store comes first.
    """
    found = stores.inspect(partial(_file_bounds, scope), is_cancelled)
    bounds = sorted({key for keys in found for key in keys})
    bounds = bounds[:: len(bounds) // _MOST_BOUNDS + 1]
    pieces = [piece for keys in ranges for piece in _divided(keys, bounds)]
    counts = stores.inspect(partial(_count, scope, pieces), is_cancelled)
    totals = [sum(count.known for count in each) for each in counts]
    return [
        ranked
        for piece, own in zip(pieces, zip(*counts, strict=True), strict=True)
        for ranked in _ranked(piece, own, totals)
    ]


def _ranked(
    piece: KeyRange, counts: Sequence[KnownKeyCount], totals: Sequence[int]
) -> list[tuple[KeyRange, list[int]]]:
    """Return the subranges of the key range `piece`, each with the store indexes, best first.

    `counts` are each store's key counts in `piece`, and `totals`, its counts in all ranges, break
    ties. The store with the most keys is best, but moves to the end for keys whose values it has
    lost and the second-best store has not.
    """
    merits = [(e.known, e.newest_ts, total) for e, total in zip(counts, totals, strict=True)]
    best, *others = sorted(range(len(counts)), key=merits.__getitem__, reverse=True)
    lacking = KeySet.of(counts[best].lacking)
    if not counts[others[0]].known:
        lacking = NO_KEYS
    lacking -= KeySet.of(counts[others[0]].lacking)
    ranked = [(keys, [*others, best]) for keys in lacking.ranges]
    ranked += ((keys, [best, *others]) for keys in (KeySet((piece,)) - lacking).ranges)
    return sorted(ranked, key=lambda each: each[0].start_key)


def _divided(keys: KeyRange, bounds: Sequence[bytes]) -> Iterator[KeyRange]:
    stop = bisect_left(bounds, keys.end_key) if keys.end_key else len(bounds)
    inside = bounds[bisect_right(bounds, keys.start_key) : stop]
    return (KeyRange(*ends) for ends in pairwise((keys.start_key, *inside, keys.end_key)))


def _file_bounds(scope: Scope, source: Source, is_cancelled: Callable[[], bool]) -> list[bytes]:
    """Return the raw user keys at which a store's SST files start and end."""
    family = scope.family if scope.is_raw else "write"
    spans = (
        raw_keys_between(f.smallest_key, f.largest_key + b"\0", has_plain_keys=scope.has_plain_keys)
        for f in source.live_files()
        if f.family == family
    )
    return [key for span in spans if span for key in (span.start_key, span.end_key)]


def _count(
    scope: Scope, pieces: Sequence[KeyRange], source: Source, is_cancelled: Callable[[], bool]
) -> list[KnownKeyCount]:
    from bkctl.mvcc.check.known_keys import CountKeys, KnownKeyCount

    if not set(scope.families) <= set(source.families):
        return [KnownKeyCount()] * len(pieces)
    spans = tuple(keys_span(each, scope.has_plain_keys) for each in pieces)
    raw_family = scope.family if scope.is_raw else ""
    request = CountKeys(source.db_dir, source.path, spans, scope.end_ts, raw_family)
    return list(ask_reader(_counter, request, source.path, is_cancelled))


def _counter() -> Callable[[CountKeys], Iterator[KnownKeyCount]]:
    from bkctl.mvcc.check.known_keys import count_keys

    return count_keys
