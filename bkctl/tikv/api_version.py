"""Which API version a cluster's stores have: how they lay out their keys and values.

There is no request for it. But a transactional read in the name of V1TTL is refused by each, before
all else, with an error that names the store's own version. Source: `check_api_version` in TiKV's
src/storage/mod.rs.
"""

from __future__ import annotations

import re

from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.store.datadir.store_ident import API_V1, API_V1TTL, API_V2
from bkctl.tikv.pd import PdClient
from bkctl.tikv.tikv import StoreClient

_TOLD = re.compile(r"storage_api_version: (\w+)")
_VERSIONS = {"V1": API_V1, "V1ttl": API_V1TTL, "V2": API_V2}


def api_version_of(pd: PdClient) -> int | None:
    """The API version; None of a TiKV that does not tell, being older than V2.

    Raises ClusterError where no store answers in time.
    """
    request = kvrpcpb_pb2.GetRequest(key=b"\0", version=1)
    stores = StoreClient(pd, API_V1TTL)
    answer, _region = stores.call(request.key, lambda store: store.tikv.KvGet, request)
    found = _TOLD.search(answer.error.abort)
    return _VERSIONS.get(found.group(1)) if found else None
