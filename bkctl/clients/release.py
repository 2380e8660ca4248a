"""Determine which TiKV release a cluster runs, from the versions that its stores report to PD."""

from __future__ import annotations

import re
from collections.abc import Iterable

from msgspec import Struct

from bkctl.clients.pd import StoreInfo

_VERSION = re.compile(r"v?([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{0,9})")
_Version = tuple[int, int, int]


class Release(Struct, frozen=True, order=True):
    """A release series of TiKV, PD and TiDB, such as 6.5."""

    major: int
    minor: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}"


NEWEST_KNOWN_MAJOR = 9


def oldest_release(stores: Iterable[StoreInfo]) -> Release | None:
    """Return the oldest release among the TiKV stores, or None if none reports a version."""
    versions = (_VERSION.match(store.version) for store in stores if not store.is_tiflash)
    return min((Release(int(each[1]), int(each[2])) for each in versions if each), default=None)


class KnownBug(Struct, frozen=True):
    """An upstream bug that a request can trigger, with inclusive ranges of affected versions."""

    versions: tuple[tuple[_Version, _Version], ...]

    def version_among(self, stores: Iterable[StoreInfo]) -> str:
        """Return the version of a TiKV store that has the bug, or "" if none has."""
        for store in stores:
            if not store.is_tiflash and (found := _VERSION.match(store.version)):
                version = tuple(int(each or 0) for each in found.groups())
                if any(first <= version <= last for first, last in self.versions):
                    return ".".join(map(str, version))
        return ""


BACKUP_PANIC = KnownBug((((0, 0, 0), (6, 5, 8)), ((6, 6, 0), (7, 1, 4)), ((7, 2, 0), (7, 5, 1))))
"""The Backup service panics if a peer is removed during the request (tikv#16394)."""

SCATTER_PANIC = KnownBug((((6, 5, 0), (6, 5, 0)),))
"""The PD of the same release can panic while it scatters Regions (pd#6126)."""

INGEST_RACE = KnownBug((((7, 5, 7), (7, 5, 7)), ((8, 5, 3), (8, 5, 7))))
"""An ingestion during any write can move RocksDB's sequence number back (tikv#19891)."""
