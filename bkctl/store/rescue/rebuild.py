"""Rebuild a RocksDB MANIFEST from the files in the store, as RocksDB's repairer does.

Every readable SST file is listed, unless the valid part of the old MANIFEST deletes it. Scans order
the records of a key by sequence number, whatever their level. Files are placed from the oldest to
the newest, each above those that it overlaps, so that few end up in level 0, where every scan must
open all of them. The WAL files are replayed in full: a record that was already flushed keeps its
sequence number and changes nothing.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter

from msgspec import Struct, structs

from bkctl.errors import CorruptionError
from bkctl.store.datadir.store_ident import IDENT_KEY
from bkctl.store.format.manifest import ColumnFamily, LiveFile, ManifestState
from bkctl.store.rescue.directory import StoreDirectory
from bkctl.store.rescue.families import assign_ids
from bkctl.store.rescue.survey import SstFacts

_LEVELS = 7
_SMALLEST = attrgetter("smallest_key")


class Rebuilt(Struct, frozen=True):
    """The content of a MANIFEST that was rebuilt from the files in a store's directory.

    - `state`: the files, column families and last sequence number.
    - `next_file`: a file number above all that are in use.
    - `unreadable`: the errors of the SST files that are left out; their keys are unknown.
    - `lacks`: the metadata that must have been in a lost file, or "".
    """

    state: ManifestState
    next_file: int
    unreadable: tuple[str, ...]
    lacks: str


def rebuild(directory: StoreDirectory, prefix: ManifestState) -> Rebuilt:
    """Rebuild the content of a store's MANIFEST from the files in its directory.

    `prefix` is the state according to the valid part of the old MANIFEST.

    Raise CorruptionError if no file can be read.
    """
    listed = {file.number: file for file in prefix.live_files}
    kept = [file for number, file in listed.items() if number in directory.ssts]
    found, unreadable = directory.untracked(prefix)
    wal = directory.wal_facts
    if not kept and not found and wal.first is None:
        raise CorruptionError(
            f"{directory.path}: cannot rebuild the MANIFEST: no SST or WAL file can be read; if "
            "the store is encrypted, its file.dict is lost",
            remedy="use another replica or a backup",
        )
    known = {each.family_id: each.family for each in found if each.family_id is not None}
    known |= {family.id: family.name for family in prefix.family_logs}
    names = assign_ids(known, directory.families, wal.families, (each.family for each in found))
    ids = {name: family_id for family_id, name in names.items()}
    files = _with_sequences(kept, found, ids)
    oldest = min((n for n in directory.logs if n >= prefix.min_log_number), default=0)
    # An ingested file's sequence number may be an estimate, so a deletion that was flushed before
    # the ingestion is not replayed if that can be avoided.
    ingesting = {each.family for each in found if each.is_ingested}
    flushed = {each.name: each.log_number for each in prefix.family_logs if each.name in ingesting}
    families = [ColumnFamily(ids[name], name, max(oldest, flushed.get(name, 0))) for name in ids]
    state = ManifestState(
        tuple(_in_levels(files)),
        tuple(ids),
        oldest,
        max(prefix.last_sequence, wal.last, *(file.largest_sequence for file in files)),
        frozenset(directory.ssts),
        family_logs=tuple(families),
    )
    next_file = max([*directory.ssts, *directory.logs, *directory.manifests]) + 1
    return Rebuilt(state, next_file, tuple(unreadable), _lacking(directory, files))


def _lacking(directory: StoreDirectory, files: Sequence[LiveFile]) -> str:
    """Name the metadata that every TiKV store has, but that none of `files` contains."""
    wal = directory.wal_facts
    has_flushed_regions = any(file.family == "raft" for file in files)
    if not has_flushed_regions and "raft" not in wal.families.values():
        return ""
    if wal.has_ident:
        return ""  # the WAL reaches back to the creation of the store
    if not has_flushed_regions:
        return "Region records"
    has_ident = any(f.family == "default" and f.smallest_key <= IDENT_KEY for f in files)
    return "" if has_ident else "identity record"


def _with_sequences(
    kept: Iterable[LiveFile], found: Iterable[SstFacts], ids: dict[str, int]
) -> list[LiveFile]:
    """Return MANIFEST entries for the SST files `kept` from the old MANIFEST and `found` on disk.

    An ingested file whose sequence number was lost gets one above those of all lower-numbered
    files. `ids` maps column family names to IDs.
    """
    files, newest = list[LiveFile](), 0
    every: list[LiveFile | SstFacts] = [*kept, *found]
    for each in sorted(every, key=attrgetter("number")):
        sequence = each.largest_sequence
        if isinstance(each, SstFacts) and each.is_ingested and not sequence:
            sequence = newest + 1
        newest = max(newest, sequence)
        keys = each.smallest_key, each.largest_key
        files.append(
            LiveFile(each.number, each.family, 0, each.size, *keys, sequence, ids[each.family])
        )
    return files


def _in_levels(files: Iterable[LiveFile]) -> Iterator[LiveFile]:
    """Assign LSM levels to SST `files`, and yield the files with their levels set.

    Each file gets the deepest level that is above all older files that it overlaps.
    """
    placed: dict[tuple[str, int], list[LiveFile]] = {}
    in_level_0: dict[str, list[LiveFile]] = {}
    for file in sorted(files, key=attrgetter("largest_sequence", "number")):
        level, top = 0, in_level_0.setdefault(file.family, [])
        if not any(_overlap(file, other) for other in top):
            while level + 1 < _LEVELS and _fits(file, placed.get((file.family, level + 1), [])):
                level += 1
        insort(placed.setdefault((file.family, level), []) if level else top, file, key=_SMALLEST)
        yield structs.replace(file, level=level)


def _fits(file: LiveFile, level: Sequence[LiveFile]) -> bool:
    at = bisect_right(level, file.largest_key, key=_SMALLEST)
    return at == 0 or not _overlap(file, level[at - 1])


def _overlap(one: LiveFile, other: LiveFile) -> bool:
    return one.smallest_key <= other.largest_key and other.smallest_key <= one.largest_key
