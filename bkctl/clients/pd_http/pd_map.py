"""Fetches a cluster's Region map from PD's HTTP API, page by page.

    GET <pd>/pd/api/v1/regions/key?key=<encoded key, percent-encoded>&limit=<n>
    {"count": n, "regions": [region…]}       as in `bkctl.regions.pd`, in key order

The pages are not a consistent snapshot: if Regions change during the listing, they overlap or leave
gaps, as in any listing from PD. Source: PD's `ScanRegions` handler.
"""

from __future__ import annotations

import json
from urllib.parse import quote

from bkctl.clients.pd_http.pd_server import ask_pd
from bkctl.errors import RegionMapError, UsageError
from bkctl.regions import pd
from bkctl.regions.region import Region
from bkctl.security import Tls

_PATH = "/pd/api/v1/regions/key"
_LIMIT = 1024
_MAX_REGIONS = 1 << 24


def fetch_regions(urls: str, tls: Tls | None = None) -> list[Region]:
    """Fetch all Regions from PD.

    `urls` is a comma-separated list of PD addresses, which are tried in order. Raise UsageError
    with each server's error if all fail.
    """
    regions: list[Region] = []
    key = b""
    while len(regions) <= _MAX_REGIONS:
        found = ask_pd(urls, f"{_PATH}?key={quote(key, safe='')}&limit={_LIMIT}", _read, tls)
        regions += found
        end_key = found[-1].end_key if found else b""
        if not end_key:
            return regions
        if end_key <= key:
            break
        key = end_key
    raise UsageError(
        f"{urls}: cannot fetch the Region map: PD's list of Regions does not end; check --pd"
    )


def _read(document: object) -> list[Region]:
    try:
        return pd.parse(json.dumps(document), "the response")
    except RegionMapError as e:
        raise ValueError(f"{e}; check that --pd is the address of a PD server") from None
