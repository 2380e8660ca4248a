"""Plans a backup: which key range of which Region is read, in key order.

`RegionWalker.forward` returns the ranges in batches, as TiKV's backup endpoint does. A `Plan` holds
all of them, along with the skipped Regions and the reasons.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator

import msgspec
from msgspec import Struct

from bkctl.codec import memcomparable
from bkctl.errors import CorruptionError, RegionBoundsError, UsageError
from bkctl.keys import KeyRange
from bkctl.regions.collector import collector_paused
from bkctl.regions.region import Region
from bkctl.regions.region_map import RegionMap, SkippedRegion, is_before_end
from bkctl.user_data import private_key

_DATA_PREFIX = b"z"
_DATA_END = b"{"
_BATCH = 1024


class BackupRange(msgspec.Struct, frozen=True, gc=False):
    """The key range [start, end) of one Region that a backup reads.

    - `start_key`, `end_key`: encoded as in the Region map, and known to be decodable. An empty
      key means unbounded.
    - `store_index`: the position of the store to read from, in the list of stores.
    - `as_of`: identifies the state of the replica that is read; may be empty.

    The other fields apply to incremental backups:

    - `takes_all`: whether the range is read in full, because the earlier backups do not cover it.
    - `is_compared`: whether the range is compared with the earlier backups, because timestamps
      do not show what changed.
    - `content`: the digest of the range's data in the earlier backups, or empty if unknown.
    """

    region: Region
    start_key: bytes
    end_key: bytes
    is_raw: bool
    takes_all: bool = False
    store_index: int = 0
    as_of: tuple[int, ...] = ()
    content: bytes = b""
    is_compared: bool = False

    @property
    def raw_start_key(self) -> bytes:
        """The range's start as a raw user key; empty if unbounded."""
        return to_raw_key(self.start_key, self.is_raw)

    @property
    def raw_end_key(self) -> bytes:
        """The range's end as a raw user key; empty if unbounded."""
        return to_raw_key(self.end_key, self.is_raw)

    @property
    def data_start_key(self) -> bytes:
        """The range's start as a data key (with the `z` prefix)."""
        return _DATA_PREFIX + self.start_key

    @property
    def data_end_key(self) -> bytes:
        """The range's end as a data key (with the `z` prefix); never empty."""
        return _DATA_PREFIX + self.end_key if self.end_key else _DATA_END

    @property
    def raw_keys(self) -> KeyRange:
        """The range as raw user keys."""
        return KeyRange(self.raw_start_key, self.raw_end_key)

    @property
    def encoded_keys(self) -> KeyRange:
        """The range with its keys encoded as in the Region map."""
        return KeyRange(self.start_key, self.end_key)

    @property
    def data_keys(self) -> KeyRange:
        """The range as data keys."""
        return KeyRange(self.data_start_key, self.data_end_key)


class Plan(Struct, frozen=True):
    """The plan of a backup: the key ranges that it reads, and those that it does not.

    - `ranges`: the ranges to read, in key order.
    - `skipped`: the Regions that are not read, for example because another store leads them.
    - `gaps`: the encoded keys that no Region of the map covers. A skipped Region is not a gap.
    - `unchanged`: the ranges that need not be read, because they have not changed.
    """

    ranges: tuple[BackupRange, ...]
    skipped: tuple[SkippedRegion, ...]
    gaps: tuple[KeyRange, ...]
    unchanged: tuple[BackupRange, ...] = ()


class RegionWalker:
    """Steps in key order through the Regions that the store `store_id` should back up.

    A store backs up the Regions whose leader it holds. If a Region's leader is unknown, the store
    backs it up too, unless the peer list shows that the store has none of its data. If `store_id`
    is None, all Regions are included.

    Only the raw user keys `[start_key, end_key)` are covered; an empty key means unbounded. Raise
    UsageError if that range is empty.
    """

    def __init__(
        self,
        store_id: int | None,
        start_key: bytes,
        end_key: bytes,
        region_map: RegionMap,
        is_raw: bool,
    ) -> None:
        if end_key and end_key <= start_key:
            raise UsageError(
                f"the end key {private_key(end_key)} is not after the start key "
                f"{private_key(start_key)}; ranges are [start, end), so specify a later --end-key"
            )
        self._store_id = store_id
        self._next_start = _to_encoded_key(start_key, is_raw)
        self._end_key = _to_encoded_key(end_key, is_raw)
        self._region_map = region_map
        self._is_raw = is_raw
        self._finished = False
        self._checked_end: bytes | None = None

    @property
    def finished(self) -> bool:
        """Whether all ranges have been returned."""
        return self._finished

    def forward(self, limit: int) -> list[BackupRange]:
        """Return the key ranges of the next Regions to back up, or an empty list at the end.

        At most `limit` ranges are returned, but at least one if any remain. Raise RegionMapError if
        a Region's keys are not encoded as the backup mode (RawKV or transactional) requires.
        """
        if self._finished:
            return []
        ranges: list[BackupRange] = []
        for region in self._region_map.within(self._next_start, self._end_key):
            if _reason_to_skip(region, self._store_id) is None:
                ranges.append(self._clip(region))
                if len(ranges) >= limit:
                    break
        if not ranges:
            self._finished = True
            return ranges
        last = ranges[-1]
        self._finished = not last.region.end_key or last.end_key == self._end_key
        self._next_start = last.end_key
        return ranges

    def _clip(self, region: Region) -> BackupRange:
        """Return the part of a Region within the requested keys that was not yet returned."""
        # The previous Region's end key is already checked, and is usually this Region's start key.
        _check_keys(region, self._is_raw, self._checked_end)
        self._checked_end = region.end_key
        start_key = max(self._next_start, region.start_key)
        is_cut = is_before_end(self._end_key, region.end_key)
        end_key = self._end_key if self._end_key and is_cut else region.end_key
        return BackupRange(region, start_key, end_key, self._is_raw)


def make_plan(
    store_id: int | None, start_key: bytes, end_key: bytes, region_map: RegionMap, is_raw: bool
) -> Plan:
    """Build a plan with the key range of each Region that a store backs up in [start_key, end_key).

    The keys are raw user keys. Regions whose leader is on another store are skipped, unless
    `store_id` is None.

    Raise UsageError for an empty range, and RegionMapError if a Region in the range has wrongly
    encoded keys, so that neither error can occur during the backup.
    """
    walker = RegionWalker(store_id, start_key, end_key, region_map, is_raw)
    first, end = _to_encoded_key(start_key, is_raw), _to_encoded_key(end_key, is_raw)
    ranges: list[BackupRange] = []
    with collector_paused():
        while not walker.finished:
            ranges += walker.forward(_BATCH)
        skipped = _skipped_regions(region_map, first, end, store_id, is_raw)
        return Plan(tuple(ranges), tuple(skipped), tuple(region_map.gaps(first, end)))


def _skipped_regions(
    region_map: RegionMap, first: bytes, end: bytes, store_id: int | None, is_raw: bool
) -> list[SkippedRegion]:
    """Return the Regions in an encoded key range that are not read, in key order."""
    skipped: list[tuple[bytes, SkippedRegion]] = []
    checked: bytes | None = None
    # Without a store ID, no Region is skipped for belonging to another store.
    for region in () if store_id is None else region_map.within(first, end):
        reason = _reason_to_skip(region, store_id)
        if reason is not None:
            # Its keys bound gaps, so they must decode too.
            _check_keys(region, is_raw, checked)
            checked = region.end_key
            keys = region.start_key, region.end_key
            skipped.append((region.start_key, SkippedRegion(region.id, reason, keys)))
    for dropped in region_map.dropped:
        lost = dropped.region
        if is_before_end(first, lost.end_key) and is_before_end(lost.start_key, end):
            skipped.append((lost.start_key, dropped.skipped))
    skipped.sort(key=lambda entry: entry[0])
    return [entry for _, entry in skipped]


def with_raw_keys(
    ranges: Iterable[BackupRange],
) -> Iterator[tuple[BackupRange, bytes, bytes]]:
    """Yield each range with its raw start and end key, decoding shared boundaries only once."""
    encoded_key = raw_key = b""
    for brange in ranges:
        raw_start = raw_key if brange.start_key == encoded_key else brange.raw_start_key
        encoded_key, raw_key = brange.end_key, brange.raw_end_key
        yield brange, raw_start, raw_key


def to_raw_key(encoded_key: bytes, is_raw: bool) -> bytes:
    """Decode a Region boundary to a raw user key; an empty key stays empty.

    Raise CorruptionError if it cannot be decoded. The keys in a `Plan` always can.
    """
    return encoded_key if is_raw or not encoded_key else memcomparable.decode(encoded_key)


def to_data_bounds(start_key: bytes, end_key: bytes, is_raw: bool) -> tuple[bytes, bytes]:
    """Convert a range of raw user keys to data keys; an empty raw key means unbounded."""
    end = _to_encoded_key(end_key, is_raw)
    return _DATA_PREFIX + _to_encoded_key(
        start_key, is_raw
    ), _DATA_PREFIX + end if end else _DATA_END


def to_encoded_range(raw_keys: KeyRange, is_raw: bool) -> KeyRange:
    """Encode a range of raw user keys like the boundaries of a Region."""
    start_key, end_key = raw_keys.start_key, raw_keys.end_key
    return KeyRange(_to_encoded_key(start_key, is_raw), _to_encoded_key(end_key, is_raw))


def _to_encoded_key(raw_key: bytes, is_raw: bool) -> bytes:
    return raw_key if is_raw or not raw_key else memcomparable.encode(raw_key)


def _reason_to_skip(region: Region, store_id: int | None) -> str | None:
    """Return the reason why this store does not back up a Region, or None if it does."""
    if store_id is None:
        return None
    if region.leader is not None:
        leader_store = region.leader.store_id
        return None if leader_store == store_id else _led_elsewhere(leader_store)
    if not region.peers:
        return None
    peer = region.peer_on(store_id)
    if peer is None:
        return f"no peer on store {store_id}"
    return "witness: holds no data" if peer.is_witness else None


@functools.lru_cache(maxsize=1 << 12)
def _led_elsewhere(leader_store: int) -> str:
    # Cached so that all Regions led by one store share a string.
    return f"leader is on store {leader_store}"


def _check_keys(region: Region, is_raw: bool, checked: bytes | None = None) -> None:
    """Raise RegionMapError unless a Region's start and end key can be decoded to raw user keys.

    Keys must be memcomparable unless `is_raw` is set. `checked` is a key that is known to be valid,
    usually the previous Region's end key; a start key equal to it is not checked again.
    """
    if region.start_key != checked:
        _check_key(region.id, "start_key", region.start_key, is_raw)
    raw_end_key = _check_key(region.id, "end_key", region.end_key, is_raw)
    if region.end_key and not raw_end_key:
        # Once decoded, this key would be mistaken for an unbounded end.
        raise RegionBoundsError(
            f"Region {region.id}: end_key is the encoded empty key, so the "
            "Region can contain no keys; remove the Region from the map"
        )


def _check_key(region_id: int, field: str, encoded_key: bytes, is_raw: bool) -> bytes:
    """Return the raw key of a Region boundary; raise RegionMapError if it cannot be decoded."""
    try:
        return to_raw_key(encoded_key, is_raw)
    except CorruptionError as e:
        raise RegionBoundsError(
            f"Region {region_id}: {field} {e}; use --raw if the cluster holds "
            "RawKV data, otherwise fetch the Region map again"
        ) from None
