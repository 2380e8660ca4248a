"""Checks that a cluster can accept a backup, and chooses the keys at which to split Regions.

TiKV selects versions by timestamp. Data committed later than the cluster's current TSO would be
invisible, and a delete newer than the backup would hide the restored value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby

from msgspec import Struct

from bkctl.clients.api_version import api_version_of
from bkctl.clients.kv.reading import Pages, Pairs, pages_at, pairs_of, raw_pages
from bkctl.clients.pd import PdClient
from bkctl.clients.release import Release, oldest_release, unknown_release
from bkctl.clients.tikv import StoreClient
from bkctl.codec.memcomparable import encode
from bkctl.codec.tso import format_ts
from bkctl.errors import UsageError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.write import DELETE, PUT, parse_write
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.restore.cluster.for_tidb.bootstrap import BOOTSTRAP_KEY
from bkctl.restore.plan import RestorePlan
from bkctl.store.datadir.store_ident import API_NAMES, API_V1, API_V2
from bkctl.tidb.schema.restore_marks import mark_range, unfinished_mark
from bkctl.user_data import private_key
from bkctl.verdict.notice import Notify
from bkctl.verify.files.file import DEFAULT, WRITE

# Earlier releases have RocksDB 6.4, which reads SST format versions up to 4. Backups that br or
# bkctl 0.4 took can have format 5, and their files are ingested unchanged where possible.
_FIRST_RELEASE = Release(6, 3)


class Layout(Struct, frozen=True):
    """The storage format of a backup's data: API version, RawKV or not, and column family.

    `api_version` is 0 for V1, 1 for V1TTL and 2 for V2.
    """

    api_version: int
    is_raw: bool
    family: str

    @classmethod
    def of(cls, plan: RestorePlan) -> Layout:
        """Return the storage format of the newest backup in a restore plan."""
        newest = plan.chain[-1]
        api_version = plan.loaded.backups[-1].meta.api_version
        return cls(api_version, newest.facts.mode == "raw", newest.facts.cf or "default")

    @property
    def has_plain_keys(self) -> bool:
        """Whether keys are stored unencoded and without a timestamp (RawKV before API V2)."""
        return self.is_raw and self.api_version != API_V2

    @property
    def may_expire(self) -> bool:
        """Whether TiKV hides pairs after their time to live (RawKV with API V1TTL or V2)."""
        return self.is_raw and self.api_version != API_V1

    def connect(self, pd: PdClient) -> StoreClient:
        """Return a TiKV client that is configured for the backup's API version and key encoding."""
        return StoreClient(pd, self.modes[0][0], is_raw=self.has_plain_keys)

    @property
    def modes(self) -> tuple[tuple[int, KeyRange], ...]:
        """Which API version to use in TiKV requests for which keys, as (version, key range) pairs.

        Before API V2 there is one pair, which covers all keys. In an API V2 cluster, the version
        depends on the key prefix: for example, TiDB's keys still need V1 requests.
        """
        if self.api_version != API_V2:
            # V1TTL uses V1 requests.
            return ((API_V1, KeyRange(b"", b"")),)
        return _V2_RAW if self.is_raw else _V2_TXN


# API V2 separates key modes by the first byte. TiDB's keys are still accessed with V1 requests.
_V2_RAW = ((API_V2, KeyRange(b"r", b"s")),)
_V2_TXN = (
    (API_V1, KeyRange(b"m", b"n")),
    (API_V1, KeyRange(b"t", b"u")),
    (API_V2, KeyRange(b"x", b"y")),
)


class Reader(Struct, frozen=True):
    """Reads key-value pairs from a running cluster, as a normal TiKV client would.

    Transactional data is read as of `ts`. RawKV data is read in its current state.
    """

    layout: Layout
    pd: PdClient
    ts: int

    def pairs(self, start: bytes, end: bytes) -> Pairs:
        """Yield the key-value pairs in `[start, end)` in key order.

        The bounds are raw user keys, and an empty `end` means no upper bound.
        """
        return pairs_of(self._pages(start, end))

    def batches(self, start: bytes, end: bytes) -> Iterator[PairBatch]:
        """Yield the same key-value pairs as `pairs`, in non-empty batches."""
        for keys, values in self._pages(start, end):
            yield PairBatch.of_columns(keys, values)

    def _pages(self, start: bytes, end: bytes) -> Pages:
        layout = self.layout
        family = layout.family if layout.has_plain_keys else ""
        for api_version, mode in layout.modes:
            stores = StoreClient(self.pd, api_version, is_raw=layout.has_plain_keys)
            for keys in KeySet.of([mode]).within(KeyRange(start, end)).ranges:
                if layout.is_raw:
                    yield from raw_pages(
                        stores, family, keys.start_key, keys.end_key, is_mvcc=False
                    )
                else:
                    yield from pages_at(stores, self.ts, keys.start_key, keys.end_key)


def planned_key_ranges(plan: RestorePlan) -> tuple[KeyRange, ...]:
    """Return the raw user key ranges of a restore plan's files, with adjacent ranges joined."""
    return KeySet.of(planned.keys for planned in plan.files).ranges


def check_clock(pd: PdClient, end_ts: int) -> None:
    """Raise UsageError unless the cluster's current TSO is later than the backup timestamp."""
    now = pd.tso()
    if now <= end_ts:
        raise UsageError(
            f"cannot restore: the cluster's clock is at {now} ({format_ts(now)}), before the "
            f"backup's end at {end_ts} ({format_ts(end_ts)}), so the restored data would be "
            "invisible. Wait until that time, or advance PD's TSO (POST "
            "/pd/api/v1/admin/reset-ts)"
        )


def check_layout(pd: PdClient, layout: Layout) -> None:
    """Raise UsageError unless the cluster can read the backup's SST format and API version.

    TiKV replicates the command to ingest a file before it opens the file, so an unknown SST format
    crashes every replica. It also ingests some files of another API version, and then crashes
    whenever it reads them. Transactional clients cannot decode the Region boundaries that a
    restore of unencoded RawKV keys creates.
    """
    release = oldest_release(pd.stores())
    if release is not None and release < _FIRST_RELEASE:
        raise UsageError(
            f"cannot restore: the cluster has a store of TiKV {release}, which crashes on SST "
            "files of format version 5. Restore into a cluster of TiKV "
            f"{_FIRST_RELEASE} or later"
        )
    found, expected = api_version_of(pd), layout.api_version
    if found == expected == API_V1 and layout.is_raw and _has_tidb(pd):
        raise UsageError(
            "cannot restore RawKV data into a cluster that TiDB uses: TiDB could not read the "
            "Regions that are split at its keys. Check --pd, and use a cluster without TiDB"
        )
    if found == expected or (found is None and not layout.is_raw):
        return
    cluster_api = (
        "the cluster's TiKV is too old to report its API version"
        if found is None
        else f"the cluster uses API {API_NAMES[found]}"
    )
    enable_ttl = "true" if expected else "false"
    raise UsageError(
        f"cannot restore: the backup uses API {API_NAMES[expected]}, but {cluster_api}. Restore "
        f"it into a cluster with storage.api-version = {2 if expected == API_V2 else 1} and "
        f"storage.enable-ttl = {enable_ttl}"
    )


def _has_tidb(pd: PdClient) -> bool:
    key = encode(BOOTSTRAP_KEY)
    return any(raw_pages(StoreClient(pd, is_raw=True), WRITE, key, key + b"\xff" * (TS_SIZE + 1)))


def warn_of_unknown_release(pd: PdClient, warn: Notify) -> None:
    """Warn if the cluster runs a major version that bkctl does not know."""
    if release := unknown_release(pd.stores()):
        warn(
            f"this bkctl does not know TiKV {release}, which the cluster runs, and assumes that "
            "its formats have not changed; upgrade bkctl, or check the restored data before you "
            "use it"
        )


def check_empty(
    pd: PdClient, stores: StoreClient, layout: Layout, windows: Sequence[KeyRange]
) -> None:
    """Raise UsageError if the cluster has data in any of the key ranges.

    For transactional API V1 data, the MVCC records of deleted keys also count as data.
    """
    reader = Reader(layout, pd, pd.tso())
    raw = StoreClient(pd, is_raw=True)
    mark = KeySet.of([unfinished_mark(is_raw_v2=layout.is_raw and not layout.has_plain_keys)])
    windows = [each for keys in windows for each in (KeySet.of([keys]) - mark).ranges]
    if layout.is_raw or layout.api_version == API_V2:
        windows = [*_with_visible_keys(windows, reader)]
    else:
        scans = (partial(_raw_pairs, raw, family) for family in (WRITE, "lock"))
        windows = [keys for scan in scans for keys in _with_keys(windows, scan, stores.region_key)]
    for keys in windows:
        for key, _ in reader.pairs(keys.start_key, keys.end_key):
            raise _not_empty(f"already contains key {private_key(key)}")
        if layout.is_raw or layout.api_version == API_V2:
            continue
        start, end = stores.region_key(keys.start_key), stores.region_key(keys.end_key)
        for key, value in _raw_pairs(raw, WRITE, start, end):
            if parse_write(value).write_type in (PUT, DELETE):
                committed = private_key(key[:-TS_SIZE])
                raise _not_empty(f"still has MVCC versions of deleted key {committed}")


def check_not_deleted(
    pd: PdClient, layout: Layout, windows: Sequence[KeyRange], end_ts: int
) -> int:
    """Raise UsageError if empty key ranges of transactional API V2 data had keys at `end_ts`.

    Their delete records would hide the restored keys. API V2 allows no scan of the records, so
    those of newer keys show only after the load. Return a time as of which they show, and the
    restore's own marks do not, or else 0.
    """
    if layout.is_raw or layout.api_version != API_V2:
        return 0
    reader = Reader(layout, pd, end_ts)
    for keys in _with_visible_keys(windows, reader):
        for key, _ in reader.pairs(keys.start_key, keys.end_key):
            raise _not_empty(f"still has MVCC versions of deleted key {private_key(key)}")
    now, mark = pd.tso(), unfinished_mark(is_raw_v2=False)
    return 0 if any(Reader(layout, pd, now).pairs(mark.start_key, mark.end_key)) else now


def has_other_data(stores: StoreClient, layout: Layout, windows: Sequence[KeyRange]) -> bool:
    """Return whether the cluster may have data outside the key ranges, and so may be in use."""
    if layout.api_version == API_V2:
        return True  # It allows no scan across its key modes.
    raw = StoreClient(stores.pd, is_raw=True)
    others = (ALL_KEYS - KeySet.of([*windows, mark_range()])).ranges
    return any(
        any(_with_keys(others, partial(_raw_pairs, raw, family), stores.region_key))
        for family in ((WRITE, DEFAULT) if layout.api_version == API_V1 else (DEFAULT,))
    )


def shares_keyspace(pd: PdClient, layout: Layout, windows: Sequence[KeyRange]) -> bool:
    """Return whether the API V2 keyspaces of the key ranges have other keys, and may be in use."""
    own = KeySet.of(
        KeyRange(e.start_key[:4], e.end_key[:4] + b"\xff" * 8 * any(e.end_key[4:])) for e in windows
    )
    others = own - KeySet.of([*windows, unfinished_mark(is_raw_v2=layout.is_raw)])
    return any(_with_keys(others.ranges, Reader(layout, pd, pd.tso()).pairs, bytes))


def _raw_pairs(raw: StoreClient, family: str, start: bytes, end: bytes) -> Pairs:
    return pairs_of(raw_pages(raw, family, start, end))


def _with_visible_keys(ranges: Sequence[KeyRange], reader: Reader) -> Iterator[KeyRange]:
    # The ranges of other keyspaces may be in use, and locked.
    for _, own in groupby(ranges, lambda keys: keys.start_key[:4]):
        yield from _with_keys(KeySet.of(own).ranges, reader.pairs, bytes)


def _with_keys(
    ranges: Sequence[KeyRange],
    scan: Callable[[bytes, bytes], Pairs],
    bound: Callable[[bytes], bytes],
) -> Iterator[KeyRange]:
    """Yield those of the sorted `ranges` in which `scan` finds a key, as `bound` encodes keys.

    A scan runs up to the next key, so one passes any number of empty ranges.
    """
    key = None
    for each in ranges:
        if key is None or key < bound(each.start_key):
            key = next(scan(bound(each.start_key), bound(ranges[-1].end_key)), (None,))[0]
        if key is None:
            return
        if not each.end_key or key < bound(each.end_key):
            yield each


def _not_empty(has_existing_data: str) -> UsageError:
    return UsageError(
        f"cannot restore into a key range that is not empty: the cluster {has_existing_data}. "
        "Choose another range with --start-key and --end-key, or pass --into-nonempty, which "
        "overwrites each existing key of which the backup has a newer version"
    )


def choose_split_keys(plan: RestorePlan, region_size: int) -> list[bytes]:
    """Return raw user keys at which to split Regions, about `region_size` bytes apart.

    The split keys are file boundaries of the oldest backup in the chain, so that its files need not
    be cut. Where later backups add a Region's worth of data, their boundaries are used too.
    """
    oldest = plan.chain[0].name
    borders: list[bytes] = []
    size, added, is_first = 0, 0, True
    for planned in sorted(plan.files, key=lambda each: each.keys.start_key):
        start, own = planned.keys.start_key, planned.file.total_bytes or planned.file.size
        is_old = planned.backup == oldest
        is_due = (size >= region_size or is_first) if is_old else added >= region_size
        if start and is_due and start not in borders[-1:]:
            borders.append(start)
            added = 0
            if is_old:
                size, is_first = 0, False
        size, added = (size + own, added) if is_old else (size, added + own)
    return borders
