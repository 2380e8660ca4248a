"""The cluster that a backup is to go into: whether it may, and where its regions are to begin.

TiKV reads versions by their timestamps. So data whose commits lie ahead of the cluster's own clock
would be invisible, and what was deleted after the backup would hide what comes back.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from bkctl.codec.tso import format_ts
from bkctl.errors import UsageError
from bkctl.maintain.check.file import WRITE
from bkctl.mvcc.format.keys import TS_SIZE
from bkctl.mvcc.format.write import DELETE, PUT, parse_write
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.repository.catalog.listing import open_backup
from bkctl.restore.plan import RestorePlan
from bkctl.storage.base import Storage
from bkctl.store.datadir.store_ident import API_NAMES, API_V1, API_V2
from bkctl.tikv.api_version import api_version_of
from bkctl.tikv.pd import PdClient
from bkctl.tikv.reading import Pairs, pairs_at, raw_pairs
from bkctl.tikv.tikv import StoreClient


class Layout(Struct, frozen=True):
    """How a backup's data is laid out: its API version (0 V1, 1 V1TTL, 2 V2), and its family."""

    api_version: int
    is_raw: bool
    family: str

    @classmethod
    def of(cls, plan: RestorePlan, storage: Storage) -> Layout:
        """That of a plan's newest backup."""
        newest = plan.chain[-1]
        api_version = open_backup(storage, newest.name).read_meta().api_version
        return cls(api_version, newest.facts.mode == "raw", newest.facts.cf or "default")

    @property
    def has_plain_keys(self) -> bool:
        """Whether keys are stored as they are, without a timestamp."""
        return self.is_raw and self.api_version != API_V2

    def connect(self, pd: PdClient) -> StoreClient:
        """A client that knows where such keys are."""
        return StoreClient(pd, self.modes[0][0], is_raw=self.has_plain_keys)

    @property
    def modes(self) -> tuple[tuple[int, KeyRange], ...]:
        """The ranges that such keys lie in, each with the API version of its requests."""
        if self.api_version != API_V2:
            # V1 with TTL has requests of V1.
            return ((API_V1, KeyRange(b"", b"")),)
        return _V2_RAW if self.is_raw else _V2_TXN


# API V2 parts its keys by their first byte; those of TiDB are asked for as V1 has them.
_V2_RAW = ((API_V2, KeyRange(b"r", b"s")),)
_V2_TXN = (
    (API_V1, KeyRange(b"m", b"n")),
    (API_V1, KeyRange(b"t", b"u")),
    (API_V2, KeyRange(b"x", b"y")),
)


class Reader(Struct, frozen=True):
    """Reads pairs through the cluster, as the clients that such data is for do.

    They are as of `ts`; raw ones as they are now.
    """

    layout: Layout
    pd: PdClient
    ts: int

    def pairs(self, start: bytes, end: bytes) -> Pairs:
        """The pairs of the raw user keys `[start, end)`, in order; an empty end is infinity."""
        layout = self.layout
        family = layout.family if layout.has_plain_keys else ""
        for api_version, mode in layout.modes:
            stores = StoreClient(self.pd, api_version, is_raw=layout.has_plain_keys)
            for keys in KeySet.of([mode]).within(KeyRange(start, end)).ranges:
                if layout.is_raw:
                    yield from raw_pairs(stores, family, keys.start_key, keys.end_key)
                else:
                    yield from pairs_at(stores, self.ts, keys.start_key, keys.end_key)


def windows_of(plan: RestorePlan) -> tuple[KeyRange, ...]:
    """The raw user keys that a plan's files are for, joined where they touch."""
    return KeySet.of(planned.keys for planned in plan.files).ranges


def check_clock(pd: PdClient, end_ts: int) -> None:
    """Raise UsageError unless the cluster's clock is beyond the backup's end."""
    now = pd.tso()
    if now <= end_ts:
        raise UsageError(
            f"the cluster's clock is at {now} ({format_ts(now)}), before the backup's end at "
            f"{end_ts} ({format_ts(end_ts)}), so its data would not be seen; wait, or set PD's "
            "clock forward (POST /pd/api/v1/admin/reset-ts)"
        )


def check_layout(pd: PdClient, layout: Layout) -> None:
    """Raise UsageError unless the cluster lays out keys and values as the backup does.

    TiKV takes some files of another layout in, and dies whenever it reads them.
    """
    found, expected = api_version_of(pd), layout.api_version
    if found == expected or (found is None and not layout.is_raw):
        return
    its = (
        "the cluster's TiKV is too old to tell its own"
        if found is None
        else f"the cluster is one of API {API_NAMES[found]}"
    )
    settings = "true" if expected else "false"
    raise UsageError(
        f"the backup has keys of API {API_NAMES[expected]}, and {its}; restore it into a cluster "
        f"with storage.api-version = {2 if expected == API_V2 else 1} and storage.enable-ttl = "
        f"{settings}"
    )


def check_empty(
    pd: PdClient, stores: StoreClient, layout: Layout, windows: Sequence[KeyRange]
) -> None:
    """Raise UsageError if the cluster holds any of the keys, or, of V1, a trace of deleted ones."""
    reader = Reader(layout, pd, pd.tso())
    for keys in windows:
        for key, _ in reader.pairs(keys.start_key, keys.end_key):
            raise _not_empty(f"holds key {key.hex().upper()} already")
        if layout.is_raw or layout.api_version == API_V2:
            continue
        start, end = stores.region_key(keys.start_key), stores.region_key(keys.end_key)
        for key, value in raw_pairs(StoreClient(pd, is_raw=True), WRITE, start, end):
            if parse_write(value).write_type in (PUT, DELETE):
                committed = key[:-TS_SIZE].hex().upper()
                raise _not_empty(f"has a commit of key {committed}, deleted since")


def _not_empty(what: str) -> UsageError:
    return UsageError(
        f"the cluster {what}; choose other keys with --start-key and --end-key, or let what is "
        "there stay with --into-nonempty: what is newer than the backup hides it"
    )


def borders_of(plan: RestorePlan, region_size: int) -> list[bytes]:
    """Raw user keys at which regions should begin: borders of files, `region_size` bytes apart.

    Of the chain's oldest backup, which has most of the data.
    """
    oldest = plan.chain[0].name
    files = sorted(
        (planned for planned in plan.files if planned.shown_name.startswith(f"{oldest}/")),
        key=lambda planned: planned.keys.start_key,
    )
    borders: list[bytes] = []
    size = 0
    for planned in files:
        start = planned.keys.start_key
        if start and (size >= region_size or not borders) and start not in borders[-1:]:
            borders.append(start)
            size = 0
        size += planned.file.total_bytes or planned.file.size
    return borders
