"""Split Regions and have PD scatter them, so that ingested data is spread over the stores."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.errors import ClusterError
from bkctl.tikv.refusals import RegionRefusedError
from bkctl.tikv.tikv import DEADLINE_SECONDS, StoreClient

_AT_ONCE = 64
_MOVING_SECONDS = 180.0
_LOOK_SECONDS = 0.2
_SCATTERED_PER_STORE = 64
_THREADS = 16


def split_and_scatter(
    stores: StoreClient, keys: Sequence[bytes], warn: Callable[[str], None]
) -> None:
    """Split Regions at the sorted user keys, and spread them evenly over the stores.

    Moving a Region takes much longer than splitting it. With many keys, a few Regions per store are
    therefore scattered first, and each is then split further where it is.
    """
    if not keys:
        return
    step = keys_per_scattered_region(len(keys), len(stores.pd.stores()))
    _scatter_regions(stores, split_regions(stores, keys[::step]), warn)
    # An upload to a replica that has moved would be wasted.
    stores.forget_regions()
    if step > 1:
        with stores.pd.threads(_THREADS, "split") as threads:
            rest = (keys[first + 1 : first + step] for first in range(0, len(keys), step))
            for _ in threads.map(partial(split_regions, stores), rest):
                pass


def keys_per_scattered_region(keys: int, stores: int) -> int:
    """Return how many of the split keys fall into each Region that is scattered."""
    return -(-keys // (_SCATTERED_PER_STORE * max(1, stores)))


def split_regions(stores: StoreClient, keys: Sequence[bytes]) -> list[int]:
    """Split Regions at the sorted user keys, and return the IDs of the resulting Regions.

    Raise ClusterError if a split does not complete in time.
    """
    region_ids: dict[int, None] = {}
    first = 0
    deadline = stores.pd.deadline(DEADLINE_SECONDS)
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
            region_ids |= dict.fromkeys(part.id for part in answer.regions)
            stores.learn(answer.regions, region)
        first += inside
        deadline = stores.pd.deadline(DEADLINE_SECONDS)
    return list(region_ids)


def _scatter_regions(
    stores: StoreClient, region_ids: Sequence[int], warn: Callable[[str], None]
) -> None:
    """Ask PD to spread Regions evenly over the stores, and wait for them to move.

    The wait ends when no Region has arrived for `_MOVING_SECONDS`. That or a failure is only
    reported to `warn`, because data can be ingested without this step.
    """
    pd = stores.pd
    try:
        for first in range(0, len(region_ids), _AT_ONCE):
            pd.scatter(region_ids[first : first + _AT_ONCE], f"bkctl-{region_ids[0]}")
        end = time.monotonic() + _MOVING_SECONDS
        moving = list(region_ids)
        while left := [region_id for region_id in moving if pd.is_moving(region_id)]:
            if len(left) < len(moving):
                end = time.monotonic() + _MOVING_SECONDS
            moving = left
            if time.monotonic() > end:
                warn(
                    f"PD is still scattering {len(moving)} Regions; the restore continues "
                    "without waiting"
                )
                return
            pd.wait(_LOOK_SECONDS)
    except ClusterError as e:
        warn(
            f"cannot scatter the Regions evenly over the stores: {e}. The restore continues, and "
            "PD balances them later"
        )
