"""Detect the API version of a cluster, which determines how its stores encode keys and values.

No request returns it. However, every store rejects a transactional read with API version V1TTL, and
the error names the store's own version. Source: `check_api_version` in TiKV's src/storage/mod.rs.
"""

from __future__ import annotations

import re

from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.codec.proto import kvrpcpb_pb2
from bkctl.store.datadir.store_ident import API_V1, API_V1TTL, API_V2

_VERSION_IN_ERROR = re.compile(r"storage_api_version: (\w+)")
_VERSIONS = {"V1": API_V1, "V1ttl": API_V1TTL, "V2": API_V2}


def api_version_of(pd: PdClient) -> int | None:
    """Return the cluster's API version, or None if TiKV predates API V2 and does not report it.

    Raise ClusterError if no store responds in time.
    """
    request = kvrpcpb_pb2.GetRequest(key=b"\0", version=1)
    stores = StoreClient(pd, API_V1TTL)
    answer, _region = stores.call(request.key, lambda store: store.tikv.KvGet, request)
    found = _VERSION_IN_ERROR.search(answer.error.abort)
    return _VERSIONS.get(found.group(1)) if found else None
