"""Fetches a cluster's GC safe point from PD's HTTP API.

    GET <pd>/pd/api/v1/gc/safepoint
    {"service_gc_safe_points": [...], "gc_safe_point": 440000000000000000}

GC may have removed deletes at or before the safe point, and versions that were overwritten at or
before it. Source: PD's `serviceGCSafepointHandler`.
"""

from __future__ import annotations

from bkctl.clients.pd_http.pd_server import ask_pd
from bkctl.errors import UsageError
from bkctl.security import Tls

_PATH = "/pd/api/v1/gc/safepoint"
_ADVICE = ", or specify the GC safe point with --gc-safe-point"


def fetch_gc_safe_point(urls: str, tls: Tls | None = None, *, advice: str = _ADVICE) -> int:
    """Fetch the GC safe point, a TSO, from PD.

    `urls` is a comma-separated list of PD addresses, which are tried in order. Raise UsageError
    with each server's error, followed by `advice`, if all fail.
    """
    try:
        return ask_pd(urls, _PATH, _point, tls)
    except UsageError as pd_error:
        raise UsageError(f"{pd_error}{advice}") from None


def fetch_gc_services(urls: str, tls: Tls | None) -> list[str]:
    """Fetch the IDs of the service GC safe points; raise UsageError if PD does not answer."""

    def read(document: object) -> list[str]:
        found = document.get("service_gc_safe_points") if isinstance(document, dict) else None
        entries = found if isinstance(found, list) else []
        return [str(each.get("service_id")) for each in entries if isinstance(each, dict)]

    return ask_pd(urls, _PATH, read, tls)


def _point(document: object) -> int:
    point = document.get("gc_safe_point") if isinstance(document, dict) else None
    if not isinstance(point, int) or isinstance(point, bool) or not 0 <= point < 1 << 64:
        raise ValueError(
            "the response contains no valid gc_safe_point, so the server is probably not PD"
        )
    return point
