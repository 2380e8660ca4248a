"""Describe one key range of a backup chain, so that a worker reads it without loading backupmeta.

A worker's memory and requests then do not grow with the number of files in the chain.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.keys import KeyRange, KeySet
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
    from bkctl.codec.cipher import Cipher


class ExcerptLayer(Struct, frozen=True):
    """The `files` of one backup from which the keys `usable` are read, and any repaired copies.

    `number` is the backup's position in the whole chain.
    """

    number: int
    name: str
    is_at_root: bool
    encoding: Encoding
    files: tuple[BackupFile, ...]
    usable: KeySet
    replacements: Mapping[str, Replacement | None]

    def directory(self, storage: Storage) -> BackupDir:
        """Return the directory from which the files are read."""
        stored = (RootBackupDir if self.is_at_root else BackupDir)(storage, self.name)
        return RepairedDir(stored, self.replacements)

    def open(self, storage: Storage, cipher: Cipher | None) -> VersionReader:
        """Return a reader of the files."""
        return open_versions(self.directory(storage), self.files, self.encoding, cipher)


class ChainExcerpt(Struct, frozen=True):
    """The files that have the raw user keys `keys` in a chain's backups, oldest backup first."""

    keys: KeyRange
    layers: tuple[ExcerptLayer, ...]
    cipher: Cipher | None

    @property
    def file_sizes(self) -> dict[tuple[str, str], int]:
        """The stored size of each file, by backup and name. A file may have other keys too."""
        return {(own.name, file.name): file.size for own in self.layers for file in own.files}

    def batches(self, storage: Storage) -> Iterator[PairBatch]:
        """Yield the pairs as of the end of the chain; raise DamagedBackupError if it is corrupt."""
        layers = [(layer.open(storage, self.cipher), layer.usable) for layer in self.layers]
        try:
            yield from batches_of_chain(layers, self.keys.start_key, self.keys.end_key)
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

    def of(self, keys: KeyRange) -> ChainExcerpt:
        """Return the files of each backup that have a range of raw user keys."""
        layers = []
        for number, (encoding, contents) in enumerate(self._contents):
            files = tuple(contents.files_in(keys.start_key, keys.end_key))
            if files and (usable := self._chain.coverage.usable[number].within(keys)):
                folder = self._chain.backups[number].backup_dir
                copies = folder.replacements if isinstance(folder, RepairedDir) else {}
                own = {file.name: copies[file.name] for file in files if file.name in copies}
                is_at_root = not folder.object_name("")
                layers.append(
                    ExcerptLayer(number, folder.name, is_at_root, encoding, files, usable, own)
                )
        return ChainExcerpt(keys, tuple(layers), self._cipher)
