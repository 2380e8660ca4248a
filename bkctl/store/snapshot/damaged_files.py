"""Make the snapshot of a store with corrupt SST files readable, and report the lost key ranges.

    file missing or truncated, or index corrupt   removed from the snapshot's MANIFEST
    data blocks or filters corrupt                replaced by a copy (`bkctl.sst.check.salvage`)

A lost record may be a deletion, or newer than the records of the same key in other files. A key
therefore counts as lost whenever a corrupt block could have contained it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

from msgspec import Struct

from bkctl.errors import CorruptionError, StorageError
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.datadir.column_families import BLOB_FAMILY
from bkctl.store.format.manifest import LiveFile
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.store.titan.manifest import FOLDER, BlobFileMeta

_REGIONS = "raft"
_PIECE, _PAGE = 1 << 20, 4096
_DATA, _DATA_END = b"z", b"{"


class LostKeys(Struct, frozen=True):
    """A range `[lower, upper)` of stored keys whose data was lost to a corrupt file.

    `why` is the error message that names the file. If `only_values` is true, the keys still exist,
    but their values were in a lost Titan blob file.
    """

    family: str
    lower: bytes
    upper: bytes
    why: str
    only_values: bool = False


def lost_values(blobs: Mapping[BlobFileMeta, str]) -> Iterator[LostKeys]:
    """Yield the key ranges affected by blob files that could not be opened."""
    for file, why in blobs.items():
        # An old Titan version may not record a file's key range, so it could hold any key.
        upper = file.largest_key + b"\0" if file.largest_key else _DATA_END
        yield LostKeys(BLOB_FAMILY, file.smallest_key or _DATA, upper, why, only_values=True)


def _make_readable(view: StoreSnapshot, name: str) -> None:
    """Replace a snapshot file that has I/O errors with a copy in which the bad pages are zeros.

    The records in those pages are detected later, when their checksums do not match.
    """
    with FileReader(view.db_dir / name) as reader:
        if all(_readable(reader, at, _PIECE) for at in range(0, reader.size, _PIECE)):
            return
        pages = [(at, min(_PAGE, reader.size - at)) for at in range(0, reader.size, _PAGE)]
        view.put_file(name, (_readable(reader, *page) or bytes(page[1]) for page in pages))


def _readable(reader: FileReader, offset: int, length: int) -> bytes:
    """Return `length` bytes at `offset`, or b"" on an I/O error."""
    with contextlib.suppress(StorageError):
        return reader.read_at(offset, length)
    return b""


def heal(view: StoreSnapshot) -> tuple[LostKeys, ...]:
    """Check all files of a store snapshot, remove corrupt parts, and return the lost key ranges.

    Raise CorruptionError if Region metadata is lost, and StorageError if there is no space for the
    repaired copies.
    """
    lost: list[LostKeys] = []
    dropped: list[LiveFile] = []
    for file in view.live_files():
        try:
            found = list(_heal_file(view, file))
        except CorruptionError as e:
            dropped.append(file)
            ends = file.smallest_key, file.largest_key + b"\0"
            found = [LostKeys(file.family, *ends, str(e))]
        lost += found
        if found and file.family == _REGIONS:
            raise CorruptionError(
                f"{found[0].why}; this file held the store's Region metadata, without which "
                "current data cannot be distinguished from stale data, so nothing can be salvaged"
            )
    if dropped:
        view.drop_files(dropped)
    for blob in view.blob_files:
        _make_readable(view, f"{FOLDER}/{blob.name}")
    return tuple(lost)


def _heal_file(view: StoreSnapshot, file: LiveFile) -> Iterator[LostKeys]:
    """Replace an SST file that has corrupt blocks with a repaired copy; yield the lost ranges.

    Raise CorruptionError if the entire file is lost.
    """
    # Imported late: it loads NumPy, which inspecting a store does not need.
    from bkctl.sst.check.salvage import Patch, find_damage

    if file.name in view.lost:
        raise CorruptionError(view.lost[file.name])
    shown = str(view.source / file.name)
    path = view.db_dir / file.name
    with view.open_copy(path) as reader:
        try:
            damage = find_damage(reader, shown, file.smallest_key)
        except StorageError as e:
            raise CorruptionError(str(e).replace(str(path), shown)) from None
        if damage:
            view.replace_file(file.name, Patch(reader, shown).pieces(damage))
    for block in damage.blocks:
        why = block.what.replace(str(path), shown)
        yield LostKeys(file.family, block.lower, block.upper + b"\0", why)
