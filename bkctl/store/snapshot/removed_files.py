"""Refuse a stopped store from which a repair tool has removed SST files, or read them all the same.

In salvage mode, the snapshot lists such a file again, and treats it like any other if it is corrupt
or missing. Its keys are uncertain, because the store as TiKV would open it has other rows there.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from bkctl.codec.log import read_records
from bkctl.errors import CorruptionError, SourceError
from bkctl.keys import KeyRange, KeySet
from bkctl.process.files.reads import exists
from bkctl.sst.format.file_reader import Pread
from bkctl.store.datadir.damage import LOST, UncertainKeys
from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.datadir.open_and_link import reading
from bkctl.store.format.manifest import LiveFile
from bkctl.store.format.removals import RemovalTracker, RemovedSst
from bkctl.store.format.version_edit import NEXT_FILE
from bkctl.store.format.wal_files import file_numbers, matching_files
from bkctl.store.snapshot.named_manifest import NamedManifest
from bkctl.user_data import private_key

_REMOVED = "a repair tool has removed this file from the MANIFEST"


def find_removals(
    layout: StoreLayout, manifest: Path, versions: RemovalTracker, pread: Pread
) -> list[RemovedSst]:
    """Return the SST files that a repair tool has removed since RocksDB last opened the store.

    `versions` is the parsed state of `manifest`.

    Files that were moved to `lost/` are left to the check of that directory.
    """
    found = _all_removals(layout, manifest, versions, pread)
    with reading(layout.db_dir):
        return [
            each
            for each in found
            if exists(layout.db_dir / each.file.name)
            or not exists(layout.db_dir / LOST / each.file.name)
        ]


def _all_removals(
    layout: StoreLayout, manifest: Path, versions: RemovalTracker, pread: Pread
) -> list[RemovedSst]:
    found = list(versions.removals)
    if not found or not found[0].starts_manifest:
        return found
    with reading(layout.db_dir):
        names = [path.name for path in matching_files(layout.db_dir, "MANIFEST-*[0-9]")]
        is_on_disk = found[0].file.number in file_numbers(layout.db_dir, "sst")
    older = sorted((name for name in names if _order(name) < _order(manifest.name)), key=_order)
    if not (older or is_on_disk):
        return found[1:]  # RocksDB has replaced a full MANIFEST, and deleted both files itself.
    known = {number for family in versions.families.values() for number in family.files}
    known.update(each.file.number for each in found)
    # Each run of the tool leaves one MANIFEST.
    for name in reversed(older):
        earlier = _removals_in(NamedManifest(layout.db_dir, layout.at_rest, name), pread)
        found += (each for each in earlier if each.file.number not in known)
        known.update(each.file.number for each in earlier)
        if not earlier or not earlier[0].starts_manifest:
            break
    return found


def _order(name: str) -> tuple[int, str]:
    return len(name), name


def _removals_in(manifest: NamedManifest, pread: Pread) -> list[RemovedSst]:
    """Return the SST files that a repair tool removed at the start of an old MANIFEST."""
    versions = RemovalTracker()
    # Without this MANIFEST, its removed file is still compared with the store as an untracked one.
    with contextlib.suppress(CorruptionError, SourceError), manifest.opened() as descriptor:
        for record in read_records(manifest.blocks(descriptor, 0, pread), manifest.path):
            versions.apply(record)
            if NEXT_FILE in versions.counters and not versions.removals:
                break
    return versions.removals


def refusal(db_dir: Path, file: LiveFile) -> CorruptionError:
    """Return the error for a store that needs `file`, which a repair tool has removed."""
    return CorruptionError(
        f"{db_dir / file.name}: {_REMOVED}, so the store lacks its records (column family "
        f"{file.family}, keys {private_key(file.smallest_key)} to "
        f"{private_key(file.largest_key)}); do not start TiKV yet, because it deletes such files"
    )


def affected_keys(file: LiveFile, held: KeySet) -> KeySet:
    """Return the data keys whose rows may have changed because the SST `file` was removed.

    The result is limited to `held`, the keys of the store's replicas. A raft CF file affects all of
    those keys.
    """
    if file.family == "raft":
        return held
    return held.within(KeyRange(file.smallest_key, file.largest_key + b"\0"))


def doubts(db_dir: Path, file: LiveFile, held: KeySet) -> list[UncertainKeys]:
    """Return the key ranges to report as uncertain if a repair tool has removed the SST `file`.

    The file is read all the same. `held` has the keys of the store's replicas, and limits the
    result.
    """
    why = (
        f"{db_dir / file.name}: {_REMOVED}, and TiKV deletes it when it starts; its valid records "
        "are read"
    )
    return [
        UncertainKeys(why, keys.start_key, keys.end_key)
        for keys in affected_keys(file, held).ranges
    ]
