"""Send requests for many keys in batches per Region, and follow splits and leader changes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from bkctl.clients.refusals import RegionRefusedError
from bkctl.clients.tikv import DEADLINE_SECONDS, Method, StoreClient
from bkctl.process import progress


def answers_by_region[Item](
    stores: StoreClient,
    items: Sequence[Item],
    key_of: Callable[[Item], bytes],
    method: Method[Any, Any],
    make: Callable[[Sequence[Item]], Any],
    *,
    most: int,
) -> Iterator[tuple[Sequence[Item], Any]]:
    """Group `items` by Region, send each batch to TiKV, and yield the batch with its response.

    - `items`: the keys or writes to send, in key order.
    - `key_of`: returns the user key of an item.
    - `method`: selects the RPC to call on a store.
    - `make`: builds the request for one batch.
    - `most`: the maximum number of items in a batch.

    A retry may execute a request twice. Raise ClusterError if a Region does not respond in time.
    """
    first = 0
    deadline = stores.pd.region_deadline(DEADLINE_SECONDS)
    while first < len(items):
        region = stores.region_of(key_of(items[first]))
        end = stores.user_key(region.end_key)
        batch = items[first : first + most]
        if end and key_of(batch[-1]) >= end:
            batch = [item for item in batch if key_of(item) < end]
        try:
            answer = stores.try_region(region, method, make(batch))
        except RegionRefusedError as e:
            deadline.wait(e.cause, str(e), e.at_least)
            continue
        progress.made()
        yield batch, answer
        first += len(batch)
        deadline = stores.pd.region_deadline(DEADLINE_SECONDS)
