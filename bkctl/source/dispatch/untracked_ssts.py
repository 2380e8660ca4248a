"""Detect data in untracked SST files, which are in a store's directory but not in its MANIFEST.

A MANIFEST that is truncated exactly between two records looks valid, but describes an older store
with less data. It is detected by untracked files whose records are nowhere else in the store. Files
left by a killed flush or compaction are harmless: their records are still in the WAL or in the
input files.
"""

from __future__ import annotations

from pathlib import Path

from bkctl.errors import AccessError, CorruptionError, StorageError
from bkctl.store.datadir.damage import REBUILD_OPTIONS
from bkctl.store.open_store import Source


def check_untracked_ssts(source: Source) -> None:
    """Raise CorruptionError if the store has data in an SST file that its MANIFEST does not list.

    A backup would silently miss that data. Unlisted files that are mere leftovers are accepted.
    """
    for path in source.unknown_files:
        what = _lost_records(path, source)
        if what:
            raise CorruptionError(
                f"{path}: this SST file contains {what}, but {source.manifest.name} does not list "
                "it: the MANIFEST is truncated or is an old copy; use --recovery point-in-time "
                "to back up only the data that the MANIFEST lists, or "
                f"{REBUILD_OPTIONS} to read all files"
            )


def _lost_records(path: Path, source: Source) -> str:
    """Check an SST file that the MANIFEST does not list for data that a backup would miss.

    Return a phrase for the error message, such as "records newer than any in the store". Return ""
    if no such data is found, or if the file cannot be read.
    """
    from bkctl.sst.read.reader import SstReader  # Imported late, because it loads NumPy.

    trailers: list[int] = []
    try:
        with source.open_file(path) as file:
            reader = SstReader(file, str(path), ingested=True)
            family = reader.properties.column_family_name
            blocks = list(reader.blocks())
            first, _ = reader.read_entries(blocks[0], trailers)
            last, _ = reader.read_entries(blocks[-1], trailers)
    except (AccessError, CorruptionError, StorageError, IndexError):
        return ""
    if max(trailer >> 8 for trailer in trailers) > source.last_sequence:
        return "records newer than any in the store"
    if source.is_live or family not in source.families:
        return ""
    missing = source.missing(family, (first[0], last[-1]))
    return f"key {missing[0].hex().upper()}, which is missing from the store" if missing else ""
