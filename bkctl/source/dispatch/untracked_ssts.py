"""Detect data in untracked SST files, which are in a store's directory but not in its MANIFEST.

A MANIFEST that is truncated exactly between two records, or was rewritten without a file, looks
valid, but describes a store with less data. It is detected by untracked files with keys of which
the store has no record at all. Files left by a killed flush or compaction are harmless: their keys
are still in the WAL or in the input files, even if they were deleted since.
"""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import AccessError, BkctlError, CorruptionError, StorageError, StoreReadError
from bkctl.keys import KeySet
from bkctl.store.datadir.damage import DATA_START, REBUILD_OPTIONS, UncertainKeys
from bkctl.store.format.manifest import LiveFile
from bkctl.store.snapshot.removed_files import affected_keys
from bkctl.user_data import private_key

if TYPE_CHECKING:
    from bkctl.raft.replayed_store import RaftSource

# Each sampled key costs a lookup in the store, so only a few blocks of a file are read.
_SAMPLED_BLOCKS = 16
_DELETIONS, _VALUES = (0x00, 0x07), (0x01, 0x11)


class _Sample(Struct, frozen=True):
    """A sample of an SST file's keys with values, with their CF and newest sequence number."""

    family: str
    keys: list[bytes]
    sequence: int
    is_ingested: bool
    has_index: bool = True


def check_untracked_ssts(source: RaftSource) -> None:
    """Raise CorruptionError if the store has data in an SST file that its MANIFEST does not list.

    A backup would silently miss that data. Unlisted files that are mere leftovers are accepted. In
    salvage mode, a file that needs no rebuilt MANIFEST is read, and its keys are uncertain.
    """
    options = source.options
    for path in source.unknown_files:
        try:
            sample = _sample(path, source)
        except (AccessError, StorageError) as e:
            # A running TiKV creates and deletes such files all the time, and has no older ones.
            if not source.is_live:
                _doubt_unreadable(e, source)
            continue
        if sample is None:
            continue
        # A rebuild has already compared the file's sequence numbers with the WAL.
        if sample.sequence > source.last_sequence and not options.rebuilds:
            raise _refusal(path, "records newer than any in the store", source)
        if source.is_live:
            continue
        # A killed ingestion leaves a file that an unapplied Raft entry ingests again.
        held = source.held_keys(only_applied=sample.is_ingested)
        if (key := _absent_key(sample, held, source)) is None:
            continue
        what = f"key {private_key(key)}, which is missing from the store"
        if not sample.has_index:
            error = CorruptionError(
                f"{path}: this SST file has no valid index, and contains {what}"
            )
            _doubt_unreadable(error, source)
        elif not options.salvages or sample.is_ingested:
            raise _refusal(path, what, source)
        else:
            _salvage(path, held, source)


def _refusal(path: Path, what: str, source: RaftSource) -> CorruptionError:
    return CorruptionError(
        f"{path}: this SST file contains {what}, but {source.manifest.name} does not list it: the "
        "MANIFEST is truncated or is an old copy",
        remedy="use --recovery point-in-time to back up only the data that the MANIFEST lists, "
        f"or {REBUILD_OPTIONS} to read all files",
    )


def _doubt_unreadable(error: BkctlError, source: RaftSource) -> None:
    """Refuse a store with an unlisted file that cannot be read, or salvage it as uncertain."""
    if isinstance(error, AccessError):
        raise error
    why = f"{error}; {source.manifest.name} does not list this file, which may have rows"
    if not source.options.salvages:
        kind = CorruptionError if isinstance(error, CorruptionError) else StoreReadError
        raise kind(f"{why}; run bkctl doctor")
    source.damage.uncertain += (
        UncertainKeys(why, each.start_key, each.end_key) for each in source.held_keys().ranges
    )


def _sample(path: Path, source: RaftSource) -> _Sample | None:
    """Read evenly spaced blocks of an SST file; return None if it has none that are valid.

    A power failure can leave an unfinished file with corrupt blocks, so the other blocks decide.
    """
    # Imported late, because they load NumPy.
    from bkctl.sst.format.properties import EXTERNAL_VERSION
    from bkctl.sst.read.reader import SstReader

    sampled: set[bytes] = set()
    sequence = 0
    # On a running store, only the sequence numbers are compared.
    steps = 1 if source.is_live else _SAMPLED_BLOCKS - 1
    try:
        with source.open_file(path) as file:
            reader = SstReader(file, str(path), ingested=True)
            properties, blocks = reader.properties, list(reader.blocks())
            for place in sorted({step * (len(blocks) - 1) // steps for step in range(steps + 1)}):
                trailers: list[int] = []
                try:
                    keys, _ = reader.read_entries(blocks[place], trailers, ahead=False)
                except CorruptionError:
                    continue
                sequence = max(sequence, max(trailers, default=0) >> 8)
                kinds = zip(keys, trailers, strict=True)
                puts = [key for key, trailer in kinds if trailer & 0xFF not in _DELETIONS]
                sampled.update(puts[:1], puts[-1:])
    except (CorruptionError, IndexError):
        return None if source.is_live else _sample_without_index(path, source)
    is_ingested = EXTERNAL_VERSION in properties.user
    return _Sample(properties.column_family_name, sorted(sampled), sequence, is_ingested)


def _sample_without_index(path: Path, source: RaftSource) -> _Sample | None:
    """Read the first block of an SST file that is unfinished, or whose end is corrupt.

    Later blocks could be metadata. The sequence numbers are left out, because a killed flush can
    be ahead of the WAL without a loss, if the Raft log has its records.
    """
    from bkctl.sst.check.unindexed import FORMAT_VERSION, Checksums, leading_blocks, plain_block
    from bkctl.sst.format.blocks import data_entries
    from bkctl.sst.format.checksums import ChecksumType
    from bkctl.sst.format.compression import Decompressor

    trailers: list[int] = []
    with suppress(CorruptionError), source.open_file(path) as file:
        for kind in ChecksumType.CRC32C, ChecksumType.XXH3:
            for first in leading_blocks(file, Checksums(kind)):
                block = plain_block(file, first, Decompressor(FORMAT_VERSION))
                kinds = zip(data_entries(block, trailers)[0], trailers, strict=True)
                puts = [key for key, trailer in kinds if trailer & 0xFF in _VALUES]
                is_ingested = not max(trailers, default=0) >> 8
                return _Sample("", sorted({*puts[:1], *puts[-1:]}), 0, is_ingested, has_index=False)
    return None


def _absent_key(sample: _Sample, held: KeySet, source: RaftSource) -> bytes | None:
    """Return a key sampled from an untracked SST file that the store has lost, or None.

    A key is lost if the store has no record of it, not even a RocksDB delete. Only TiKV's local
    metadata keys and the data keys in `held` are checked.
    """
    from bkctl.store.scan.decoded_blocks import UnreadableError
    from bkctl.store.scan.point_lookup import Lookup
    from bkctl.store.scan.table_cache import Tables

    needed = [key for key in sample.keys if key < DATA_START or key in held]
    # The files that TiKV ingests do not name their column family.
    families = [each for each in source.families if sample.family in (each, "")]
    for family in families:
        needed = list(source.missing(family, needed))
    with closing(Tables(source.db_dir)) as tables:
        for key in needed if families else ():
            # If only RocksDB can read the files, its answer stands.
            with suppress(UnreadableError):
                lookups = (Lookup(tables, each, key, key + b"\0") for each in families)
                if any(lookup.has_record(key) for lookup in lookups):
                    continue
            return key
    return None


def _salvage(path: Path, held: KeySet, source: RaftSource) -> None:
    """Add an SST file that the MANIFEST does not list to the store snapshot, if the file is valid.

    In either case, record that its rows within the keys `held` may be missing or outdated.
    """
    from bkctl.sst.check.salvage import find_damage
    from bkctl.store.rescue.survey import survey_sst

    facts = survey_sst(path, source.open_file, lambda: None)
    keys = facts.smallest_key, facts.largest_key
    file = LiveFile(facts.number, facts.family, 0, facts.size, *keys, facts.largest_sequence)
    with source.open_file(path) as reader:
        is_valid = not find_damage(reader, str(path), file.smallest_key)
    is_read = is_valid and source.add_untracked(path, file)
    why = (
        f"{path}: {source.manifest.name} does not list this file, which has records that the store "
        f"lacks; {'they are read, but ' if is_read else ''}rows may be missing, outdated or "
        "already deleted"
    )
    source.damage.uncertain += (
        UncertainKeys(why, each.start_key, each.end_key)
        for each in affected_keys(file, held).ranges
    )
