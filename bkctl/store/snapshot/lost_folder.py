"""Refuse a store whose data `ldb repair` has moved to `lost/`, or add that data to its snapshot.

A record of the write or default CF keeps its meaning in any later state of the store, so such files
are read. Their keys are uncertain all the same: GC may have removed a newer version since.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import CancelledError, CorruptionError, StorageError
from bkctl.process.temp_space import require_temp_space
from bkctl.store.datadir.damage import DATA_END, DATA_START, UncertainKeys
from bkctl.store.datadir.open_and_link import reading
from bkctl.store.format.manifest import LiveFile
from bkctl.store.snapshot.damaged_files import Tolerant, copy_of
from bkctl.store.snapshot.snapshot import StoreSnapshot

if TYPE_CHECKING:
    from bkctl.store.format.wal_reader import Opener
    from bkctl.store.rescue.set_aside import SetAside

LOST = "lost"
_READ_FAMILIES = ("default", "write")


def check_lost_folder(
    snapshot: StoreSnapshot, opened: Opener, is_cancelled: Callable[[], bool], *, salvages: bool
) -> None:
    """Raise CorruptionError if `lost/` may have data that the store lacks.

    With `salvages`, add the usable files to the snapshot instead, and record the keys as uncertain.
    `opened` opens a file of the store.
    """
    if not (snapshot.source / LOST).is_dir():
        return
    added: list[LiveFile] = []
    for found in _find(snapshot, opened, is_cancelled):
        why = f"{found.path}: RocksDB's repair has set this file aside, and it has {found.what}"
        if not salvages:
            raise CorruptionError(
                f"{why}; run bkctl doctor, or if this data is no longer needed, move "
                f"{found.path.parent} out of the store"
            )
        file = _copy_into(snapshot, found, opened)
        added += [file] if file else []
        effect = "its valid records are read, but rows" if file else "rows"
        why += f"; {effect} may be missing, outdated or already deleted"
        snapshot.damage.uncertain.append(UncertainKeys(why, *_affected(found)))
    if added:
        snapshot.add_files(added)


def _find(
    snapshot: StoreSnapshot, opened: Opener, is_cancelled: Callable[[], bool]
) -> list[SetAside]:
    # Imported late because they load NumPy.
    from bkctl.store.rescue.set_aside import LostFolder
    from bkctl.store.scan.table_cache import Tables

    def check_cancelled() -> None:
        if is_cancelled():
            raise CancelledError(0)

    path = snapshot.source / LOST
    with closing(Tables(snapshot.db_dir)) as tables, reading(path):
        folder = LostFolder(path, opened, snapshot.state, tables, check_cancelled)
        found = list(folder.ssts())
        # WAL files can take gigabytes, which is too much for each backup of a running store.
        return [*found, *(() if snapshot.is_live else folder.logs())]


def _affected(found: SetAside) -> tuple[bytes, bytes]:
    file = found.listed
    if file is None or file.family == "raft":
        return DATA_START, DATA_END
    return file.smallest_key, file.largest_key + b"\0" if found.is_bounded else DATA_END


def _copy_into(snapshot: StoreSnapshot, found: SetAside, opened: Opener) -> LiveFile | None:
    """Copy an SST file into the snapshot if it can be used, and return its entry for level 0."""
    file, state = found.listed, snapshot.state
    ids = {each.name: each.id for each in state.family_logs if each.name in _READ_FAMILIES}
    if file is None or file.family not in ids:
        return None
    if any(each.number == file.number for each in state.live_files):
        return None
    require_temp_space(snapshot.db_dir, file.size, f"{found.path}: a copy")
    try:
        reader = opened(found.path)
    except (CorruptionError, StorageError):
        return None
    with reader:
        snapshot.replace_file(file.name, copy_of(Tolerant(reader, file.size)))
    return replace(file, level=0, family_id=ids[file.family])
