"""Make the snapshot of a store with corrupt SST files readable, and report the lost key ranges.

    data blocks or filters corrupt     replaced by a copy (`bkctl.sst.check.salvage`)
    wrong size, footer or index        replaced by its valid blocks (`bkctl.store.rescue.remains`)
    missing, or no valid block         removed from the snapshot's MANIFEST
    blob file: size, header or footer  replaced by a copy with a new header and footer

A lost record may be a deletion, or newer than the records of the same key in other files. A key
therefore counts as lost whenever a corrupt block could have contained it. With `--recovery
rebuild`, the user prefers outdated rows to none, and the key counts as uncertain instead.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from itertools import pairwise

from msgspec import Struct

from bkctl.errors import CorruptionError, StorageError, StoreReadError
from bkctl.process.host.temp_space import require_temp_space
from bkctl.sst.format.file_reader import FileReader, SstSource
from bkctl.sst.format.footer import is_magic
from bkctl.store.datadir.column_families import BLOB_FAMILY
from bkctl.store.datadir.damage import DATA_END, DATA_START, REBUILD_OPTIONS, UncertainKeys
from bkctl.store.datadir.open_and_link import describe_size
from bkctl.store.format.manifest import LiveFile
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.store.titan.manifest import FOLDER, BlobFileMeta

TRANSACTION_FAMILIES = ("write", "lock")
"""The column families whose surviving records `--recovery rebuild` reads in a damaged key range."""

_REGIONS = "raft"
_SURVIVORS = "the records in other files are read, so rows may be missing, outdated or deleted"
_UNDELETED = "its range deletions, if it had any, are lost, so deleted rows can reappear"
_REPAIRED = "all of its records are valid, and are used"
_PIECE, _PAGE = 1 << 20, 4096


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
        upper = file.largest_key + b"\0" if file.largest_key else DATA_END
        yield LostKeys(BLOB_FAMILY, file.smallest_key or DATA_START, upper, why, only_values=True)


class TolerantReader:
    """Reads the first `size` bytes of a file, and returns zeros for pages with I/O errors.

    The records in those pages are detected later, when their checksums do not match.
    """

    def __init__(self, reader: FileReader, size: int) -> None:
        self._reader, self.size = reader, min(size, reader.size)

    def read_at(self, offset: int, length: int) -> bytes:
        """Return `length` bytes at `offset`, or fewer at the end."""
        end = min(offset + length, self.size)
        if end <= offset:
            return b""
        if whole := _readable(self._reader, offset, end - offset):
            return whole
        bounds = [offset, *range(offset - offset % _PAGE + _PAGE, end, _PAGE), end]
        pages = ((start, stop - start) for start, stop in pairwise(bounds))
        return b"".join(_readable(self._reader, *page) or bytes(page[1]) for page in pages)


def copy_of(reader: SstSource) -> Iterator[bytes]:
    """Yield the content of a file."""
    return (reader.read_at(at, _PIECE) for at in range(0, reader.size, _PIECE))


def _heal_blob(snapshot: StoreSnapshot, blob: BlobFileMeta) -> Iterator[LostKeys]:
    """Replace a damaged Titan blob file in the snapshot with a readable copy.

    This repairs a wrong size, a corrupt header or footer, and I/O errors. If records were cut off,
    yield the key range whose values may be lost. Corrupt records alone do not cause a copy; their
    keys are found later by reading all values.
    """
    from bkctl.store.titan.blob_file import FOOTER_SIZE, BlobFile, with_new_ends  # loads NumPy

    name = f"{FOLDER}/{blob.name}"
    display_path = str(snapshot.source / name)
    with _open(snapshot, name) as reader:
        tolerant, why = TolerantReader(reader, blob.size), ""
        try:
            if reader.size != blob.size:
                raise CorruptionError(describe_size(display_path, reader.size, blob.size))
            BlobFile(tolerant, display_path)
        except CorruptionError as e:
            why = str(e)
        if not why and all(_readable(reader, at, _PIECE) for at in range(0, blob.size, _PIECE)):
            return
        require_temp_space(snapshot.db_dir, blob.size, f"{display_path}: a repaired copy")
        pieces = with_new_ends(tolerant, blob.size) if why else copy_of(tolerant)
        snapshot.replace_file(name, pieces)
    if tolerant.size < blob.size - FOOTER_SIZE:
        yield from lost_values({blob: why})
    elif why:
        snapshot.damage.repairs.append(f"{why}; its valid records are used")


def _open(snapshot: StoreSnapshot, name: str) -> FileReader:
    """Open a file of the snapshot. An I/O error names the store's file, and not the link to it."""
    path = snapshot.db_dir / name
    try:
        return snapshot.open_copy(path)
    except StoreReadError as e:
        raise StoreReadError(str(e).replace(str(path), str(snapshot.source / name))) from None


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
    sizes: dict[LiveFile, int] = {}
    for file in snapshot.live_files():
        try:
            found = _heal_file(snapshot, file, sizes)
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
                "current data cannot be distinguished from stale data",
                remedy=f"to read all keys anyway, use {REBUILD_OPTIONS}",
            )
    if dropped:
        snapshot.drop_files(dropped)
    if sizes:
        snapshot.resize_files(sizes)
    for blob in snapshot.blob_files:
        lost += _heal_blob(snapshot, blob)
    return tuple(lost)


def _heal_file(
    snapshot: StoreSnapshot, file: LiveFile, sizes: dict[LiveFile, int]
) -> list[LostKeys]:
    """Replace a damaged SST file in the snapshot with a repaired copy; return the lost key ranges.

    If the copy is rebuilt with a new index, its size is stored in `sizes[file]`. Raise
    CorruptionError if the entire file is lost.
    """
    if file.name in snapshot.lost:
        raise CorruptionError(snapshot.lost[file.name])
    display_path = str(snapshot.source / file.name)
    path = snapshot.db_dir / file.name
    with _open(snapshot, file.name) as reader:
        why = ""
        if reader.size != file.size:
            why = describe_size(display_path, reader.size, file.size)
        try:
            if reader.size >= file.size:
                return _patch(
                    snapshot, file, TolerantReader(reader, file.size) if why else reader, why
                )
        except (CorruptionError, StorageError) as e:
            why = why or str(e).replace(str(path), display_path)
        if reader.size != file.size and is_magic(_readable(reader, max(0, reader.size - 8), 8)):
            raise CorruptionError(f"{why}; the file ends with the footer of another SST file")
        lost = _keep_remains(snapshot, file, TolerantReader(reader, file.size), why)
    sizes[file] = path.stat().st_size
    return lost


def _patch(
    snapshot: StoreSnapshot, file: LiveFile, reader: SstSource, padded: str
) -> list[LostKeys]:
    """Replace the corrupt blocks of an SST file whose index is valid; return the lost key ranges.

    If the file is longer than the MANIFEST says, `padded` is the message that reports this, and
    `reader` excludes the extra bytes. Otherwise, `padded` is "".
    """
    # Imported late: it loads NumPy, which inspecting a store does not need.
    from bkctl.sst.check.salvage import Patch, find_damage

    display_path = str(snapshot.source / file.name)
    damage = find_damage(reader, display_path, file.smallest_key)
    if damage or padded:
        require_temp_space(snapshot.db_dir, file.size, f"{display_path}: a repaired copy")
        snapshot.replace_file(file.name, Patch(reader, display_path).pieces(damage))
    if padded:
        snapshot.damage.repairs.append(f"{padded}; the extra bytes are ignored")
    if damage.filters:
        snapshot.damage.repairs.append(f"{display_path}: a filter block is corrupt, and is ignored")
    path = str(snapshot.db_dir / file.name)
    return [
        LostKeys(file.family, each.lower, each.upper + b"\0", each.what.replace(path, display_path))
        for each in damage.blocks
    ]


def _keep_remains(
    snapshot: StoreSnapshot, file: LiveFile, reader: TolerantReader, why: str
) -> list[LostKeys]:
    """Rebuild an SST file without a usable index from its valid blocks; return lost key ranges.

    `why` is the message that describes the damage.
    """
    from bkctl.store.rescue.remains import ListedSst, Remains

    keys, display_path = (file.smallest_key, file.largest_key), snapshot.source / file.name
    listed = ListedSst(file.size, *keys, file.smallest_sequence, file.largest_sequence)
    try:
        remains = Remains(reader, listed)
        require_temp_space(snapshot.db_dir, file.size, f"{display_path}: a repaired copy")
        snapshot.replace_file(file.name, remains.pieces())
    except CorruptionError as e:
        raise CorruptionError(f"{why}; {e}") from None
    after_last, end = remains.last_key + b"\0", file.largest_key + b"\0"
    # TiKV deletes Region records one by one. A transaction's value that reappears does no harm,
    # because no record refers to it.
    if not remains.has_all_deletions and file.family != _REGIONS:
        doubt = f"{why}; {_UNDELETED}"
        is_raw_only = file.family == BLOB_FAMILY
        bounds = file.smallest_key, end if remains.has_all_records else after_last
        snapshot.damage.uncertain.append(UncertainKeys(doubt, *bounds, is_raw_only=is_raw_only))
    if not remains.has_all_records:
        return [LostKeys(file.family, after_last, end, why)]
    snapshot.damage.repairs.append(f"{why}; {_REPAIRED}")
    return []
