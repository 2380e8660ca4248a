"""Describe one key range of a backup chain, so that a worker reads it without loading backupmeta.

A worker's memory and requests then do not grow with the number of files in the chain.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.errors import CorruptionError, DamagedBackupError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.listing import RootBackupDir
from bkctl.repository.catalog.loaded_chain import LoadedChain
from bkctl.repository.read.backup_reader import Encoding, Versions, batches_of_chain, open_versions
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.repository.read.repaired_chain import RepairedDir, Repairs, Replacement
from bkctl.storage.base import NotFoundError, Storage

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher


class _Layer(Struct, frozen=True):
    """One backup's part: the `files` from which the keys `usable` are read, and their repairs."""

    name: str
    is_at_root: bool
    encoding: Encoding
    files: tuple[BackupFile, ...]
    usable: KeySet
    replacements: Mapping[str, Replacement | None]

    def open(self, storage: Storage, cipher: Cipher | None) -> Versions:
        stored = (RootBackupDir if self.is_at_root else BackupDir)(storage, self.name)
        backup_dir = RepairedDir(stored, self.replacements)
        return open_versions(backup_dir, self.files, self.encoding, cipher)


class ChainExcerpt(Struct, frozen=True):
    """The files that have the raw user keys `keys` in a chain's backups, oldest backup first."""

    keys: KeyRange
    layers: tuple[_Layer, ...]
    cipher: Cipher | None

    @property
    def file_sizes(self) -> dict[tuple[str, str], int]:
        """The stored size of each file, by backup and name. A file may have other keys too."""
        return {(own.name, file.name): file.size for own in self.layers for file in own.files}

    def batches(self, storage: Storage) -> Iterator[PairBatch]:
        """Yield the pairs as of the end of the chain; raise DamagedBackupError if it is corrupt."""
        layers = [(layer.open(storage, self.cipher), layer.usable) for layer in self.layers]
        try:
            if layers:
                yield from batches_of_chain(layers, self.keys.start_key, self.keys.end_key)
        except NotFoundError as e:
            raise DamagedBackupError(f"a file of the backup is missing: {e}") from e
        except CorruptionError as e:
            raise DamagedBackupError(str(e)) from e


class Excerpts:
    """Finds the excerpts of a chain. `repairs` are those that were applied to `chain`."""

    def __init__(self, chain: LoadedChain, cipher: Cipher | None, repairs: Repairs | None) -> None:
        end_ts = chain.backups[-1].meta.end_version
        self._chain, self._cipher = chain, cipher
        self._copies = repairs.replacements if repairs else ({},) * len(chain.backups)
        self._encodings = [Encoding.of(each.meta, end_ts) for each in chain.backups]
        self._contents = [
            open_versions(each.backup_dir, each.meta.files, encoding, cipher)
            for each, encoding in zip(chain.backups, self._encodings, strict=True)
        ]

    def of(self, keys: KeyRange) -> ChainExcerpt:
        """Return the excerpt for a range of raw user keys."""
        layers = []
        for number, backup in enumerate(self._chain.backups):
            usable = self._chain.coverage.usable[number].within(keys)
            files = tuple(self._contents[number].files_in(keys.start_key, keys.end_key))
            if usable and files:
                copies, backup_dir = self._copies[number], backup.backup_dir
                own = {file.name: copies[file.name] for file in files if file.name in copies}
                is_at_root = not backup_dir.object_name("")
                encoding = self._encodings[number]
                layers.append(_Layer(backup_dir.name, is_at_root, encoding, files, usable, own))
        return ChainExcerpt(keys, tuple(layers), self._cipher)
