"""Refuse a store whose data `ldb repair` has moved to `lost/`, or add that data to its snapshot.

A record of the write or default CF keeps its meaning in any later state of the store, so such files
are read. Their keys are uncertain all the same: GC may have removed a newer version since.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import CancelledError, CorruptionError, StorageError
from bkctl.process.files.reads import is_dir
from bkctl.process.host.temp_space import require_temp_space
from bkctl.store.datadir.damage import DATA_END, DATA_START, LOST, UncertainKeys
from bkctl.store.datadir.open_and_link import reading
from bkctl.store.format.manifest import LiveFile
from bkctl.store.snapshot.damaged_files import TolerantReader, copy_of
from bkctl.store.snapshot.snapshot import StoreSnapshot

if TYPE_CHECKING:
    from bkctl.sst.format.file_reader import FileReader
    from bkctl.store.format.wal_reader import Opener
    from bkctl.store.rescue.set_aside import LostFolder, SetAside

_READ_FAMILIES = ("default", "write")


def check_lost_folder(
    snapshot: StoreSnapshot, opened: Opener, is_cancelled: Callable[[], bool], *, salvages: bool
) -> tuple[str, ...]:
    """Raise CorruptionError if `lost/` may have data that the store lacks; return any warnings.

    With `salvages`, add the usable files to the snapshot instead, and record the keys as uncertain.
    `opened` opens a file of the store.
    """
    if not is_dir(snapshot.source / LOST):
        return ()
    opened = partial(_open_sparing, snapshot, opened)
    with _lost_folder(snapshot, opened, is_cancelled) as folder:
        if snapshot.is_live and not salvages:
            return _check_running(folder)
        # WAL files can take gigabytes, which is too much to read on a running store.
        unsafe = chain(folder.ssts(), () if snapshot.is_live else folder.logs())
        if not salvages:
            for found in unsafe:
                raise _refusal(found.path, found.what)
        files = list(unsafe)
    added: list[LiveFile] = []
    for found in files:
        file = copy_into(snapshot, found.path, found.listed, opened) if found.listed else None
        added += [file] if file else []
        effect = "its valid records are read, but rows" if file else "rows"
        cause = _cause(found.path, found.what)
        why = f"{cause}; {effect} may be missing, outdated or already deleted"
        snapshot.damage.uncertain.append(UncertainKeys(why, *_affected(found)))
    if added:
        snapshot.add_files(added)
    return ()


def _check_running(folder: LostFolder) -> tuple[str, ...]:
    """Check the SST files that `ldb repair` moved to `lost/` in a store that is now running.

    Raise CorruptionError if an old MANIFEST shows that the store was using such a file. Otherwise,
    return any warnings. The files' records are not compared with the store, because TiKV has
    overwritten and removed records since the repair.
    """
    from bkctl.store.rescue.set_aside import WAS_IN_USE

    files = list(folder.unexplained())
    for path, listed in files:
        if listed is not None:
            raise _refusal(path, WAS_IN_USE)
    return tuple(
        f"{path.parent}: RocksDB's repair has set aside SST files such as {path.name}, which may "
        f"have data that the running TiKV lacks; {_remedy(path)}"
        for path, _ in files[:1]
    )


def _cause(path: Path, what: str) -> str:
    return f"{path}: RocksDB's repair has set this file aside, and it has {what}"


def _remedy(path: Path) -> str:
    folder = path.parent
    return f"run bkctl doctor, or if this data is no longer needed, move {folder} out of the store"


def _refusal(path: Path, what: str) -> CorruptionError:
    return CorruptionError(f"{_cause(path, what)}; {_remedy(path)}")


def _open_sparing(snapshot: StoreSnapshot, opened: Opener, path: Path) -> FileReader:
    """Open a file to read it within the read limit, and without filling TiKV's page cache."""
    reader = opened(path)
    reader.read_with(snapshot.reads.pread)
    return reader


@contextmanager
def _lost_folder(
    snapshot: StoreSnapshot, opened: Opener, is_cancelled: Callable[[], bool]
) -> Iterator[LostFolder]:
    # Imported late because they load NumPy.
    from bkctl.store.rescue.set_aside import LostFolder
    from bkctl.store.scan.table_cache import Tables

    def check_cancelled() -> None:
        if is_cancelled():
            raise CancelledError(0)

    path = snapshot.source / LOST
    with closing(Tables(snapshot.db_dir)) as tables, reading(path):
        yield LostFolder(path, opened, snapshot.state, tables, check_cancelled)


def _affected(found: SetAside) -> tuple[bytes, bytes]:
    file = found.listed
    if file is None or file.family == "raft":
        return DATA_START, DATA_END
    return file.smallest_key, file.largest_key + b"\0" if found.is_bounded else DATA_END


def copy_into(
    snapshot: StoreSnapshot, path: Path, file: LiveFile, opened: Opener
) -> LiveFile | None:
    """Copy the SST file at `path` into the snapshot, and return a level 0 MANIFEST entry for it.

    `file` describes the file, and `opened` opens it. Return None if it is not of the write or
    default CF, its number is in use, or it cannot be opened.
    """
    state = snapshot.state
    ids = {each.name: each.id for each in state.family_logs if each.name in _READ_FAMILIES}
    if file.family not in ids:
        return None
    if any(each.number == file.number for each in state.live_files):
        return None
    require_temp_space(snapshot.db_dir, file.size, f"{path}: a copy")
    try:
        reader = opened(path)
    except (CorruptionError, StorageError):
        return None
    with reader:
        snapshot.replace_file(file.name, copy_of(TolerantReader(reader, file.size)))
    return replace(file, level=0, family_id=ids[file.family])
