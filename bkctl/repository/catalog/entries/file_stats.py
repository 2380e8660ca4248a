"""Sum the statistics of a backup's files by column family and by Region.

TiKV names files in these forms (the last one if the range has no start key):

    {store id}_{region id}_{epoch version}_{sha256 of raw start key}_{unix ms}_{cf}.sst
    {store id}/{region id}_{epoch version}_{sha256 of raw start key}_{unix ms}_{cf}.sst
    {store id}/{region id}_{epoch version}_{cf}.sst

Files with other names are accepted, but belong to no known Region.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from msgspec import Struct

from bkctl.repository.backup_dir.report import KeyRange
from bkctl.repository.backupmeta.meta import BackupFile

_NAME = re.compile(
    r"(?P<store>\d{1,20})_(?P<region>\d{1,20})_(?P<version>\d{1,20})_[0-9a-f]{64}_\d{1,20}"
    r"(_(?P<cf>[A-Za-z0-9_-]+))?\.sst"
)
_NAME_IN_FOLDER = re.compile(
    r"(?:.*/)?(?P<store>\d{1,20})/(?P<region>\d{1,20})_(?P<version>\d{1,20})"
    r"(?:_[0-9a-f]{64}_\d{1,20})?_(?P<cf>[a-z]+)\.sst"
)


class FileOrigin(Struct, frozen=True):
    """The store, Region and column family of a backup's SST file, as parsed from its name.

    `cf` is empty if the name has no column family.
    """

    store_id: int
    region_id: int
    epoch_version: int
    cf: str


class FileTotals(Struct, frozen=True):
    """The summed statistics of a set of backup files.

    `total_kvs` counts key-value pairs, `total_bytes` is their uncompressed size, and `size` is the
    stored size of the files.
    """

    files: int = 0
    total_kvs: int = 0
    total_bytes: int = 0
    size: int = 0

    def plus(self, file: BackupFile) -> FileTotals:
        """Return these totals with `file` added."""
        return FileTotals(
            self.files + 1,
            self.total_kvs + file.total_kvs,
            self.total_bytes + file.total_bytes,
            self.size + file.size,
        )


class FamilyTotals(Struct, frozen=True):
    """The number, record count and size of a backup's files in one column family."""

    cf: str
    totals: FileTotals


class RegionTotals(Struct, frozen=True):
    """The number, record count and size of a backup's files for one Region on one store.

    `keys` is the smallest key range that contains all of these files.
    """

    store_id: int
    region_id: int
    epoch_version: int
    keys: KeyRange
    totals: FileTotals


def parse_origin(file_name: str) -> FileOrigin | None:
    """Parse the store and Region from a file name; return None if it is not in TiKV's form."""
    match = _NAME.fullmatch(file_name.rpartition("/")[2]) or _NAME_IN_FOLDER.fullmatch(file_name)
    if match is None:
        return None
    return FileOrigin(
        int(match["store"]), int(match["region"]), int(match["version"]), match["cf"] or ""
    )


def file_column_family(file: BackupFile) -> str:
    """Return the column family of a backup file.

    If backupmeta records none, it is taken from the file name. The last fallback is `default`.
    """
    origin = parse_origin(file.name)
    return file.cf or (origin.cf if origin else "") or "default"


def total_by_family(files: Iterable[BackupFile]) -> list[FamilyTotals]:
    """Sum the counts and sizes of backup files per column family, sorted by its name."""
    by_family: dict[str, FileTotals] = {}
    for file in files:
        cf = file_column_family(file)
        by_family[cf] = by_family.get(cf, FileTotals()).plus(file)
    return [FamilyTotals(cf, totals) for cf, totals in sorted(by_family.items())]


def total_by_region(files: Iterable[BackupFile]) -> list[RegionTotals]:
    """Sum the counts and sizes of backup files per Region, in key order.

    Files whose names do not identify a Region are skipped.
    """
    by_region: dict[tuple[int, int, int], RegionTotals] = {}
    for file in files:
        origin = parse_origin(file.name)
        if origin is None:
            continue
        place = (origin.store_id, origin.region_id, origin.epoch_version)
        known = by_region.get(place)
        keys = file.keys
        by_region[place] = RegionTotals(
            *place,
            keys if known is None else _joined(known.keys, keys),
            (FileTotals() if known is None else known.totals).plus(file),
        )
    return sorted(by_region.values(), key=lambda region: (region.keys.start_key, region.region_id))


def _joined(one: KeyRange, other: KeyRange) -> KeyRange:
    """Return the smallest key range that contains two key ranges; an empty end key is unbounded."""
    unbounded = not one.end_key or not other.end_key
    return KeyRange(
        min(one.start_key, other.start_key), b"" if unbounded else max(one.end_key, other.end_key)
    )
