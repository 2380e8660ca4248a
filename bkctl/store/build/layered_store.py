"""Build a temporary store from layers of SST files, so that they can be read as one.

    level 0   the newest layer       RocksDB's merging iterator reads all layers
    ...                              as one, in key order
    level n   the oldest layer

The store exists only while it is read, and is never synced. Its files are never written to, so they
may be hard links. Each layer has its own level, so a scan keeps one file per layer open and its
buffers do not grow with the number of files.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import groupby
from pathlib import Path

from msgspec import Struct

from bkctl.errors import BkctlError, CorruptionError
from bkctl.store.build.create import LEVELS, NewStore, ingest_named
from bkctl.store.db.database import READAHEAD, Database

_BUFFERS = 32 << 20
_LEAST_READAHEAD = 64 << 10
_FILE = re.compile(r"(?:\S*/)?(\d{6,}\.sst)")


class LayerFile(Struct, frozen=True):
    """An SST file to be ingested into a temporary RocksDB database by `build_layers`.

    - `shown_name`: the file's name for error messages, because ingestion renames the file.
    - `path`: the file, which is moved into the database.
    - `family`: the column family that receives the file.
    - `lower`, `upper`: the key range `[lower, upper)` that must contain all keys of the file.
    """

    shown_name: str
    path: Path
    family: str
    lower: bytes
    upper: bytes


class LayeredStore(Struct, frozen=True):
    """A temporary RocksDB database that merges sets of SST files, such as a backup chain.

    Each set of files (a layer) gets its own LSM level, so that newer layers override older ones.
    `build_layers` creates the database. This object holds only what a process needs to open it.

    - `db_dir`: the database directory.
    - `layers`: the number of layers.
    - `shown_names`: (name in the database, name for error messages) of each SST file.
    """

    db_dir: Path
    layers: int
    shown_names: tuple[tuple[str, str], ...]

    def open(self) -> Database:
        """Open the store for reading; errors show the files' original names."""
        return _LayeredDatabase(self)


def build_layers(db_dir: Path, layers: Sequence[Sequence[LayerFile]]) -> LayeredStore:
    """Build a temporary RocksDB database in `db_dir` that merges several sets of SST files.

    `layers` holds the sets, oldest first; for a duplicate key, the newest set wins. Files of the
    same set and column family must not overlap.

    Raise CorruptionError, naming the file, if a file is not a valid SST file or has keys outside
    its declared key range. Raise StorageError if the directory cannot be written.
    """
    by_inode = {file.path.stat().st_ino: file for layer in layers for file in layer}
    with NewStore(db_dir, levels=_levels(len(layers))) as store:
        for layer in layers:
            ordered = sorted(layer, key=lambda file: file.family)
            for family, files in groupby(ordered, key=lambda file: file.family):
                named = [(file.shown_name, file.path) for file in files]
                if (refused := ingest_named(store, family, named)) is not None:
                    raise CorruptionError(
                        f"{refused.shown_name}: {refused.what}; RocksDB rejected this SST "
                        "file as invalid"
                    )
        shown_names = []
        for taken in store.files():
            file = by_inode[(db_dir / taken.name).stat().st_ino]
            if not file.lower <= taken.first_key <= taken.last_key < file.upper:
                raise CorruptionError(
                    f"{file.shown_name}: the SST file holds keys outside the range recorded for it"
                )
            shown_names.append((taken.name, file.shown_name))
    return LayeredStore(db_dir, len(layers), tuple(shown_names))


class _LayeredDatabase(Database):
    """A reader for a temporary store with one RocksDB level per layer of SST files.

    The readahead memory is divided among the layers. Errors show the files' original names.
    """

    def __init__(self, store: LayeredStore) -> None:
        self._shown_names = dict(store.shown_names)
        self._readahead = max(_LEAST_READAHEAD, min(READAHEAD, _BUFFERS // max(1, store.layers)))
        super().__init__(store.db_dir, store.db_dir, _levels(store.layers))

    def error(self, error: Exception) -> BkctlError:
        translated = super().error(error)
        if not isinstance(translated, CorruptionError):
            return translated
        text = str(translated)
        sst_names = [self._shown_names[n] for n in _FILE.findall(text) if n in self._shown_names]
        if not sst_names:
            return translated
        rocksdb_reason = text.rpartition("Corruption: ")[2]
        return CorruptionError(
            f"{sst_names[0]}: {_FILE.sub('the file', rocksdb_reason)}; this SST file is corrupt"
        )


def _levels(layers: int) -> int:
    # One more, as RocksDB keeps level 0 for files that overlap.
    return max(LEVELS, layers + 1)
