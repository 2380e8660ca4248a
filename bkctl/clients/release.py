"""Determine which TiKV release a cluster runs, from the versions that its stores report to PD."""

from __future__ import annotations

import re
from collections.abc import Iterable

from msgspec import Struct

from bkctl.clients.pd import StoreInfo

_VERSION = re.compile(r"v?([0-9]{1,9})\.([0-9]{1,9})\.")


class Release(Struct, frozen=True, order=True):
    """A release series of TiKV, PD and TiDB, such as 6.5."""

    major: int
    minor: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}"


def oldest_release(stores: Iterable[StoreInfo]) -> Release | None:
    """Return the oldest release among the TiKV stores, or None if none reports a version."""
    versions = (_VERSION.match(store.version) for store in stores if not store.is_tiflash)
    return min((Release(int(each[1]), int(each[2])) for each in versions if each), default=None)
