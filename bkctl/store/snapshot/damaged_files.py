"""Makes a view readable whose store has damaged SST files, and says which keys that costs.

    missing, cut short, or its index damaged    the file is taken out of the view's MANIFEST
    data blocks or filters damaged              a copy stands for it (`bkctl.sst.check.salvage`)

What is lost may have been newer than what other files have of the same keys, or a deletion. So a
family's keys are lost as soon as a damaged block could have held a record of them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

from msgspec import Struct

from bkctl.errors import CorruptionError, StorageError
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.datadir.column_families import BLOB_FAMILY
from bkctl.store.format.manifest import LiveFile
from bkctl.store.snapshot.snapshot import PinnedView
from bkctl.store.titan.manifest import FOLDER, BlobFileMeta

_REGIONS = "raft"
_PIECE, _PAGE = 1 << 20, 4096
_DATA, _BEHIND_DATA = b"z", b"{"


class LostKeys(Struct, frozen=True):
    """Stored keys `[lower, upper)` of a family that nothing is known of; `why` names the file.

    With `only_values` the records are there, and those lack their values that lead to a lost file.
    """

    family: str
    lower: bytes
    upper: bytes
    why: str
    only_values: bool = False


def lost_values(blobs: Mapping[BlobFileMeta, str]) -> Iterator[LostKeys]:
    """What blob files cost that could not be opened, and why."""
    for file, why in blobs.items():
        # A file of an old Titan may not tell its keys: it can hold any.
        upper = file.largest_key + b"\0" if file.largest_key else _BEHIND_DATA
        yield LostKeys(BLOB_FAMILY, file.smallest_key or _DATA, upper, why, only_values=True)


def _make_readable(view: PinnedView, name: str) -> None:
    """Have a copy of a file, with zeros in it, where the disk cannot read some places of it.

    Its records have checksums: those that lie there will be found out.
    """
    with FileReader(view.db_dir / name) as reader:
        if all(_readable(reader, at, _PIECE) for at in range(0, reader.size, _PIECE)):
            return
        pages = [(at, min(_PAGE, reader.size - at)) for at in range(0, reader.size, _PAGE)]
        view.put_file(name, (_readable(reader, *page) or bytes(page[1]) for page in pages))


def _readable(reader: FileReader, offset: int, length: int) -> bytes:
    """What a place holds; nothing where it cannot be read."""
    with contextlib.suppress(StorageError):
        return reader.read_at(offset, length)
    return b""


def heal(view: PinnedView) -> tuple[LostKeys, ...]:
    """Read all files of the view, and take out of it what is damaged; say what is lost.

    Raises CorruptionError where it is what the store knows of its regions, StorageError where
    there is no room for copies of damaged files.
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
                f"{found[0].why}; the store kept there what it knows of its regions, without "
                "which none of them can be told from what is out of date: nothing can be "
                "salvaged"
            )
    if dropped:
        view.drop_files(dropped)
    for blob in view.blob_files:
        _make_readable(view, f"{FOLDER}/{blob.name}")
    return tuple(lost)


def _heal_file(view: PinnedView, file: LiveFile) -> Iterator[LostKeys]:
    """Replace a file if some blocks are damaged; CorruptionError where all of it is lost."""
    # It brings numpy, which a look at a store does not need.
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
