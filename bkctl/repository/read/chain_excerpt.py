"""Describe one key range of a backup chain, so that a worker reads it without loading backupmeta.

A worker's memory and requests then do not grow with the number of files in the chain.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.listing import RootBackupDir
from bkctl.repository.catalog.loaded_chain import LoadedChain
from bkctl.repository.read.backup_reader import (
    Encoding,
    VersionReader,
    batches_of_chain,
    open_versions,
)
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.repository.read.repaired_chain import RepairedDir, Replacement
from bkctl.storage.base import NotFoundError, Storage

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


class ExcerptLayer(Struct, frozen=True):
    """The SST `files` of one backup that are needed to read a key range of a backup chain.

    `usable` are the keys to read from this backup, and `number` is its position in the chain.
    Corrupt files may have repaired copies, which are read instead.
    """

    number: int
    name: str
    is_at_root: bool
    encoding: Encoding
    files: tuple[BackupFile, ...]
    usable: KeySet
    replacements: Mapping[str, Replacement | None]

    def directory(self, storage: Storage) -> BackupDir:
        """Return the backup's directory, in which any repaired copies replace corrupt files."""
        stored = (RootBackupDir if self.is_at_root else BackupDir)(storage, self.name)
        return RepairedDir(stored, self.replacements)

    def open(
        self, storage: Storage, cipher: Cipher | None, *, reads_all: bool = False
    ) -> VersionReader:
        """Return a reader of the puts and deletes in these SST files of the backup."""
        return open_versions(
            self.directory(storage), self.files, self.encoding, cipher, reads_all=reads_all
        )


class ChainExcerpt(Struct, frozen=True):
    """The files that have the raw user keys `keys` in a chain's backups, oldest backup first.

    The keys `gaps` must be skipped, because their versions can be in other files.
    """

    keys: KeyRange
    layers: tuple[ExcerptLayer, ...]
    cipher: Cipher | None
    gaps: KeySet = NO_KEYS

    @property
    def file_sizes(self) -> dict[tuple[str, str], int]:
        """The size of each entire SST file, by backup name and file name."""
        return {(own.name, file.name): file.size for own in self.layers for file in own.files}

    def batches(self, storage: Storage, *, reads_all: bool = True) -> Iterator[PairBatch]:
        """Yield this key range's key-value pairs as of the end of the backup chain, in batches.

        If the caller `reads_all` of them, they are downloaded ahead. Raise DamagedBackupError if a
        file is corrupt.
        """
        layers = [
            (layer.open(storage, self.cipher, reads_all=reads_all), layer.usable - self.gaps)
            for layer in self.layers
        ]
        with reporting_damage():
            yield from batches_of_chain(layers, self.keys.start_key, self.keys.end_key)


@contextmanager
def reporting_damage() -> Iterator[None]:
    """Report a missing or corrupt file of a backup as DamagedBackupError."""
    try:
        yield
    except NotFoundError as e:
        raise DamagedBackupError(f"a file of the backup is missing: {e}") from e
    except CorruptionError as e:
        raise DamagedBackupError(str(e)) from e


class Excerpts:
    """Finds the files that a worker needs to read a key range of a chain, decrypted by `cipher`."""

    def __init__(self, chain: LoadedChain, cipher: Cipher | None) -> None:
        self._chain, self._cipher = chain, cipher

    @cached_property
    def _contents(self) -> list[tuple[Encoding, VersionReader]]:
        backups = self._chain.backups
        encodings = (Encoding.of(each.meta, backups[-1].meta.end_version) for each in backups)
        return [
            (encoding, open_versions(each.backup_dir, each.meta.files, encoding, self._cipher))
            for each, encoding in zip(backups, encodings, strict=True)
        ]

    def of(self, keys: KeyRange, gaps: KeySet = NO_KEYS) -> ChainExcerpt:
        """Return each backup's SST files that overlap the raw user keys `keys` outside `gaps`."""
        layers, wanted = [], (KeySet((keys,)) - gaps).ranges
        for number, (encoding, contents) in enumerate(self._contents):
            found = (contents.files_in(each.start_key, each.end_key) for each in wanted)
            files = tuple({file.name: file for some in found for file in some}.values())
            if files and (usable := self._chain.coverage.usable[number].within(keys)):
                folder = self._chain.backups[number].backup_dir
                copies = folder.replacements if isinstance(folder, RepairedDir) else {}
                own = {file.name: copies[file.name] for file in files if file.name in copies}
                is_at_root = not folder.object_name("")
                layers.append(
                    ExcerptLayer(number, folder.name, is_at_root, encoding, files, usable, own)
                )
        return ChainExcerpt(keys, tuple(layers), self._cipher, gaps)
