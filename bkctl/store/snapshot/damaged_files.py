"""Make the snapshot of a store with corrupt SST files readable, and report the lost key ranges.

    file missing or truncated, or index corrupt   removed from the snapshot's MANIFEST
    data blocks or filters corrupt                replaced by a copy (`bkctl.sst.check.salvage`)

A lost record may be a deletion, or newer than the records of the same key in other files. A key
therefore counts as lost whenever a corrupt block could have contained it. With `--recovery
rebuild`, the user prefers outdated rows to none, and the key counts as uncertain instead.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

from msgspec import Struct

from bkctl.errors import CorruptionError, StorageError
from bkctl.process.temp_space import require_temp_space
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.datadir.column_families import BLOB_FAMILY
from bkctl.store.datadir.damage import REBUILD_OPTIONS, UncertainKeys
from bkctl.store.datadir.snapshot_files import open_plain
from bkctl.store.format.manifest import LiveFile
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.store.titan.manifest import FOLDER, BlobFileMeta

TRANSACTION_FAMILIES = ("write", "lock")
"""The column families whose surviving records `--recovery rebuild` reads in a damaged key range."""

_REGIONS = "raft"
_SURVIVORS = "the records in other files are read, so rows may be missing, outdated or deleted"
_PIECE, _PAGE = 1 << 20, 4096
_DATA, _DATA_END = b"z", b"{"


class LostKeys(Struct, frozen=True):
    """A key range whose data was lost because a file of the store is corrupt.

    - `family`: the column family.
    - `lower`, `upper`: the range `[lower, upper)`, with keys in the form that RocksDB stores.
    - `why`: the error message that names the file.
    - `only_values`: whether the keys still exist, and only their values in a Titan blob file
      are lost.
    """

    family: str
    lower: bytes
    upper: bytes
    why: str
    only_values: bool = False


def lost_values(blobs: Mapping[BlobFileMeta, str]) -> Iterator[LostKeys]:
    """Yield the key ranges whose values are lost because Titan blob files could not be opened.

    `blobs` maps each such file to its error message.
    """
    for file, why in blobs.items():
        # An old Titan version may not record a file's key range, so it could hold any key.
        upper = file.largest_key + b"\0" if file.largest_key else _DATA_END
        yield LostKeys(BLOB_FAMILY, file.smallest_key or _DATA, upper, why, only_values=True)


def _make_readable(snapshot: StoreSnapshot, name: str) -> None:
    """Replace a snapshot file that has I/O errors with a copy in which the bad pages are zeros.

    The records in those pages are detected later, when their checksums do not match.
    """
    with open_plain(snapshot.db_dir / name) as reader:
        if all(_readable(reader, at, _PIECE) for at in range(0, reader.size, _PIECE)):
            return
        pages = [(at, min(_PAGE, reader.size - at)) for at in range(0, reader.size, _PAGE)]
        snapshot.put_file(name, (_readable(reader, *page) or bytes(page[1]) for page in pages))


def _readable(reader: FileReader, offset: int, length: int) -> bytes:
    """Return `length` bytes at `offset`, or b"" on an I/O error."""
    with contextlib.suppress(StorageError):
        return reader.read_at(offset, length)
    return b""


def heal(snapshot: StoreSnapshot, *, rebuilds: bool = False) -> tuple[LostKeys, ...]:
    """Check all files of a store snapshot, remove corrupt parts, and return the lost key ranges.

    If Region metadata is lost, raise CorruptionError; with `rebuilds`, record that in the
    snapshot's `damage` instead, and record lost transaction records there as uncertain keys. Raise
    TempSpaceError if there is no space for the repaired copies.
    """
    lost: list[LostKeys] = []
    dropped: list[LiveFile] = []
    for file in snapshot.live_files():
        try:
            found = list(_heal_file(snapshot, file))
        except CorruptionError as e:
            dropped.append(file)
            ends = file.smallest_key, file.largest_key + b"\0"
            found = [LostKeys(file.family, *ends, str(e))]
        if rebuilds and file.family in TRANSACTION_FAMILIES:
            snapshot.damage.uncertain += (
                UncertainKeys(
                    f"{each.why}; {_SURVIVORS}", each.lower, each.upper, has_lost_records=True
                )
                for each in found
            )
        elif not found or file.family != _REGIONS:
            lost += found
        elif rebuilds:
            snapshot.damage.lose_regions(f"{found[0].why}; this file held Region metadata")
        else:
            raise CorruptionError(
                f"{found[0].why}; this file held the store's Region metadata, without which "
                "current data cannot be distinguished from stale data; to read all keys anyway, "
                f"use {REBUILD_OPTIONS}"
            )
    if dropped:
        snapshot.drop_files(dropped)
    for blob in snapshot.blob_files:
        _make_readable(snapshot, f"{FOLDER}/{blob.name}")
    return tuple(lost)


def _heal_file(snapshot: StoreSnapshot, file: LiveFile) -> Iterator[LostKeys]:
    """Replace an SST file that has corrupt blocks with a repaired copy; yield the lost ranges.

    Raise CorruptionError if the entire file is lost.
    """
    # Imported late: it loads NumPy, which inspecting a store does not need.
    from bkctl.sst.check.salvage import Patch, find_damage

    if file.name in snapshot.lost:
        raise CorruptionError(snapshot.lost[file.name])
    display_path = str(snapshot.source / file.name)
    path = snapshot.db_dir / file.name
    with snapshot.open_copy(path) as reader:
        try:
            damage = find_damage(reader, display_path, file.smallest_key)
        except StorageError as e:
            raise CorruptionError(str(e).replace(str(path), display_path)) from None
        if damage:
            require_temp_space(snapshot.db_dir, file.size, f"{display_path}: a repaired copy")
            snapshot.replace_file(file.name, Patch(reader, display_path).pieces(damage))
    if damage.filters:
        snapshot.damage.repairs.append(f"{display_path}: a filter block is corrupt, and is ignored")
    for block in damage.blocks:
        why = block.what.replace(str(path), display_path)
        yield LostKeys(file.family, block.lower, block.upper + b"\0", why)
