"""Determine which TiKV release a cluster runs, from the versions that its stores report to PD."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from msgspec import Struct

from bkctl.clients.pd import StoreInfo

_VERSION = re.compile(r"v?([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{0,9})")
Version = tuple[int, int, int]


class Release(Struct, frozen=True, order=True):
    """A release series of TiKV, PD and TiDB, such as 6.5."""

    major: int
    minor: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}"


_NEWEST_KNOWN_MAJOR = 9


def format_version(version: Version) -> str:
    """Return a version as text, such as 8.5.3."""
    return ".".join(map(str, version))


def _versions(stores: Iterable[StoreInfo]) -> Iterator[Version]:
    for store in stores:
        if not store.is_tiflash and (found := _VERSION.match(store.version)):
            yield int(found[1]), int(found[2]), int(found[3] or 0)


def oldest_version(stores: Iterable[StoreInfo]) -> Version | None:
    """Return the oldest version among the TiKV stores, or None if none reports one."""
    return min(_versions(stores), default=None)


def oldest_release(stores: Iterable[StoreInfo]) -> Release | None:
    """Return the oldest release among the TiKV stores, or None if none reports a version."""
    return Release(*version[:2]) if (version := oldest_version(stores)) else None


def unknown_release(stores: Iterable[StoreInfo]) -> str:
    """Return the cluster's release if bkctl does not know its major version, or else ""."""
    release = oldest_release(stores)
    return str(release) if release and release.major > _NEWEST_KNOWN_MAJOR else ""


class KnownBug(Struct, frozen=True):
    """An upstream bug that a request can trigger, with inclusive ranges of affected versions."""

    versions: tuple[tuple[Version, Version], ...]

    def version_among(self, stores: Iterable[StoreInfo]) -> str:
        """Return the version of a TiKV store that has the bug, or "" if none has."""
        for version in _versions(stores):
            if any(first <= version <= last for first, last in self.versions):
                return format_version(version)
        return ""


BACKUP_PANIC = KnownBug((((0, 0, 0), (6, 5, 8)), ((6, 6, 0), (7, 1, 4)), ((7, 2, 0), (7, 5, 1))))
"""The Backup service panics if a peer is removed during the request (tikv#16394)."""

SCATTER_PANIC = KnownBug((((6, 5, 0), (6, 5, 0)),))
"""The PD of the same release can panic while it scatters Regions (pd#6126)."""

INGEST_RACE = KnownBug((((7, 5, 7), (7, 5, 7)), ((8, 5, 3), (8, 5, 7))))
"""An ingestion during any write can move RocksDB's sequence number back (tikv#19891)."""
