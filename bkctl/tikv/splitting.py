"""Splits regions at given keys and has PD spread them, so that much data comes to many stores."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.errors import ClusterError
from bkctl.tikv.refusals import RegionRefusedError
from bkctl.tikv.tikv import DEADLINE_SECONDS, StoreClient

_AT_ONCE = 64
_MOVING_SECONDS = 180.0
_LOOK_SECONDS = 0.2


def split_regions(stores: StoreClient, keys: Sequence[bytes]) -> list[int]:
    """Have regions begin at user keys, which ascend; give the numbers of those split.

    Raises ClusterError where a region is not split in time.
    """
    made: dict[int, None] = {}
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
            made |= dict.fromkeys(part.id for part in answer.regions)
            stores.learn(answer.regions, region)
        first += inside
        deadline = stores.pd.deadline(DEADLINE_SECONDS)
    return list(made)


def scatter_regions(
    stores: StoreClient, region_ids: Sequence[int], warn: Callable[[str], None]
) -> None:
    """Have PD spread regions over the stores, and wait until it has; `warn` where it does not.

    Data can be put into regions that are not spread: only its stores are then fewer.
    """
    pd = stores.pd
    try:
        for first in range(0, len(region_ids), _AT_ONCE):
            pd.scatter(region_ids[first : first + _AT_ONCE], f"bkctl-{region_ids[0]}")
        end = time.monotonic() + _MOVING_SECONDS
        moving = list(region_ids)
        while moving := [region_id for region_id in moving if pd.is_moving(region_id)]:
            if time.monotonic() > end:
                warn(f"PD is still spreading {len(moving)} regions; going on meanwhile")
                return
            pd.wait(_LOOK_SECONDS)
    except ClusterError as e:
        warn(f"regions are not spread evenly: {e}")
