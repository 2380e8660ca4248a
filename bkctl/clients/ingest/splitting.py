"""Split Regions and have PD scatter them, so that ingested data is spread over the stores."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from functools import partial
from itertools import islice

from bkctl.clients.pd import PdClient, Scattering
from bkctl.clients.refusals import RegionRefusedError
from bkctl.clients.release import SCATTER_PANIC
from bkctl.clients.tikv import DEADLINE_SECONDS, StoreClient
from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.errors import ClusterError
from bkctl.verdict.notice import Notify, routine

_AT_ONCE = 64
_MOVING_SECONDS = 180.0
_LOOK_SECONDS = 0.2
_SCATTERED_PER_STORE = 64
_SCATTER_ROUNDS = 4
_THREADS = 16
_ROW_PREFIX = re.compile(rb"(?:x...)?t\x80.{7}_r", re.DOTALL)
_ID_SIZE = 8
# The first byte of a clustered key: a string, an integer, a float, a decimal or a duration.
_DATUM_FLAGS = frozenset({1, 3, 4, 5, 6, 7})


def split_and_scatter(
    stores: StoreClient,
    keys: Sequence[bytes],
    warn: Notify,
    tables: Sequence[bytes] = (),
) -> None:
    """Split Regions at the sorted user keys, and scatter the new Regions over the stores.

    Moving a Region takes much longer than splitting it. With many keys, a few Regions per store are
    therefore split off and scattered first, and each is then split further in place. `tables` has
    the start keys of tables. Their Regions are always scattered, because TiDB may already have
    split them off.
    """
    if not (keys := _region_bounds(stores, keys)):
        return
    count = sum(not store.is_tiflash for store in stores.pd.stores())
    step = keys_per_scattered_region(len(keys), count)
    split_regions(stores, starts := sorted({*keys[::step], *tables}))
    if count > 1:
        region_ids = list(dict.fromkeys(stores.region_of(key).id for key in starts))
        _scatter_regions(stores.pd, region_ids, count, warn)
    # An upload to a replica that has moved would be wasted.
    stores.forget_regions()
    if step > 1:
        with stores.pd.threads(_THREADS, "split") as threads:
            rest = (keys[first + 1 : first + step] for first in range(0, len(keys), step))
            for _ in threads.map(partial(split_regions, stores), rest):
                pass


def keys_per_scattered_region(keys: int, stores: int) -> int:
    """Return n such that splitting at every n-th key gives a few Regions per store to scatter.

    `keys` is the number of split keys, and `stores` the number of stores.
    """
    return -(-keys // (_SCATTERED_PER_STORE * max(1, stores)))


def split_regions(stores: StoreClient, keys: Sequence[bytes]) -> None:
    """Split Regions at the sorted user keys; raise ClusterError if a split takes too long."""
    keys, first = _region_bounds(stores, keys), 0
    deadline = stores.pd.region_deadline(DEADLINE_SECONDS)
    while first < len(keys):
        region = stores.region_of(keys[first])
        bounds = [stores.region_key(key) for key in keys[first : first + _AT_ONCE]]
        inside = sum(not region.end_key or bound < region.end_key for bound in bounds)
        wanted = keys[first + (bounds[0] == region.start_key) : first + inside]
        if wanted:
            request = kvrpcpb_pb2.SplitRegionRequest(
                split_keys=wanted, is_raw_kv=not stores.is_encoded
            )
            try:
                answer = stores.try_region(region, lambda store: store.tikv.SplitRegion, request)
            except RegionRefusedError as e:
                deadline.wait(e.cause, str(e), e.at_least)
                continue
            stores.learn(answer.regions, region)
        first += inside
        deadline = stores.pd.region_deadline(DEADLINE_SECONDS)


def _region_bounds(stores: StoreClient, keys: Sequence[bytes]) -> Sequence[bytes]:
    return sorted(set(map(_whole_row_key, keys))) if stores.is_encoded else keys


def _whole_row_key(key: bytes) -> bytes:
    """Move a key that is inside or just after an integer row ID to that row's key.

    TiFlash exits at any other Region boundary among such rows (tiflash#10147). A backup has these
    keys where it was cut at the index of a damaged SST file. A short clustered key can look the
    same, but any boundary is valid there, and it moves past few rows.
    """
    if (row := _ROW_PREFIX.match(key)) is None or not (handle := key[row.end() :]):
        return key
    if handle[0] in _DATUM_FLAGS and any(handle[_ID_SIZE:-1]):
        return key
    return row[0] + handle[:_ID_SIZE].ljust(_ID_SIZE, b"\0")


def _scatter_regions(pd: PdClient, region_ids: Sequence[int], stores: int, warn: Notify) -> None:
    """Have PD spread Regions evenly over the stores, and retry the Regions that it refuses.

    `stores` is the number of stores. A failure is only reported to `warn`, because data can be
    ingested without this step.
    """
    left = region_ids
    try:
        if version := SCATTER_PANIC.version_among(pd.stores()):
            raise ClusterError(f"that request can crash PD {version} (pd#6126)")
        for _ in range(_SCATTER_ROUNDS):
            if not left or not (left := _scatter_once(pd, left, f"bkctl-{region_ids[0]}", stores)):
                return
            pd.wait(_LOOK_SECONDS)
        problem = f"PD did not move {len(left):,} of {len(region_ids):,}"
    except ClusterError as e:
        problem = str(e)
    warn(
        routine(
            f"cannot scatter the Regions evenly over the stores: {problem}. The restore continues, "
            "and PD balances them later"
        )
    )


def _scatter_once(pd: PdClient, region_ids: Sequence[int], group: str, stores: int) -> list[int]:
    """Scatter Regions, wait for them to move, and return those that may not have been scattered.

    Raise ClusterError if a Region takes longer than `_MOVING_SECONDS`.
    """
    doubtful: set[int] = set()
    remaining = iter(region_ids)
    # PD evens out the number of Regions, in random order within a request. Adjacent Regions have
    # similar sizes, so small requests even out the bytes too. PD is slow to refuse a request.
    while batch := list(islice(remaining, _AT_ONCE if doubtful else min(stores, _AT_ONCE))):
        # Only recent versions of PD say which Regions they have refused.
        doubtful.update(() if pd.scatter(batch, group) else batch)
    left = []
    for region_id in region_ids:
        end = time.monotonic() + _MOVING_SECONDS
        while (state := pd.scattering_of(region_id)) is Scattering.RUNNING:
            if time.monotonic() > end:
                raise ClusterError(
                    f"region {region_id} is still moving after {_MOVING_SECONDS:.0f} s"
                )
            pd.wait(_LOOK_SECONDS)
        if state is Scattering.FAILED or (state is Scattering.NONE and region_id in doubtful):
            left.append(region_id)
    return left
