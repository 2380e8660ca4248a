"""Present a damaged backup chain as an intact one that has only the surviving data."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.keys import KeySet
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.chain_coverage import ChainCoverage, ChainLink
from bkctl.repository.catalog.loaded_chain import LoadedBackup, LoadedChain
from bkctl.storage.base import RandomReader
from bkctl.storage.local import LocalStorage
from bkctl.storage.scratch import ScratchReader

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


class Replacement(Struct, frozen=True):
    """A local SST file that is read in place of a damaged one, and its backupmeta entry.

    `scratch` is its key, if it is an encrypted temporary file (`bkctl.storage.scratch`).
    """

    path: Path
    file: BackupFile
    scratch: Cipher | None = None

    def open(self) -> RandomReader:
        """Open the repaired copy, which is encrypted if the original file is."""
        with LocalStorage(self.path.parent) as storage:
            return ScratchReader(storage.open(self.path.name), self.scratch)


class Repairs(Struct, frozen=True):
    """How to read each backup of a damaged chain, oldest first.

    - `replacements`: the copy of each damaged file by name, or None if no record survives.
    - `hidden`: the keys not to read from the backup, because a newer backup has lost their changes.
    """

    replacements: tuple[Mapping[str, Replacement | None], ...]
    hidden: tuple[KeySet, ...]


class RepairedDir(BackupDir):
    """A backup's directory in which damaged SST files are read from their repaired copies."""

    def __init__(self, original: BackupDir, replacements: Mapping[str, Replacement | None]) -> None:
        vars(self).update(vars(original))
        self._original, self.replacements = original, replacements

    @property
    def where(self) -> str:
        return self._original.where

    def object_name(self, file_name: str) -> str:
        return self._original.object_name(file_name)

    def entry_of(self, file: BackupFile) -> BackupFile | None:
        """Return the backupmeta entry of `file` or of its repaired copy; None if all is lost."""
        if file.name not in self.replacements:
            return file
        copy = self.replacements[file.name]
        return None if copy is None else copy.file

    def open_file(self, file_name: str, end: int = 0, size: int = 0) -> RandomReader:
        copy = self.replacements.get(file_name)
        return self._original.open_file(file_name, end, size) if copy is None else copy.open()


class RepairedChain(LoadedChain):
    """A backup chain whose readers get only the data that survives, and none that is outdated."""

    def __init__(self, chain: LoadedChain, repairs: Repairs) -> None:
        self._chain, self._repairs = chain, repairs
        backups = tuple(map(_repaired, chain.backups, repairs.replacements))
        super().__init__(chain._storage, backups, chain._summaries.values())

    @cached_property
    def links(self) -> list[ChainLink]:
        return self._chain.links

    @cached_property
    def coverage(self) -> ChainCoverage:
        coverage = self._chain.coverage
        layers = zip(coverage.usable, self._repairs.hidden, strict=True)
        return replace(coverage, usable=tuple(usable - hidden for usable, hidden in layers))


def _repaired(backup: LoadedBackup, replacements: Mapping[str, Replacement | None]) -> LoadedBackup:
    if not replacements:
        return backup
    backup_dir = RepairedDir(backup.backup_dir, replacements)
    meta = replace(
        backup.meta, files=tuple(filter(None, map(backup_dir.entry_of, backup.meta.files)))
    )
    return LoadedBackup(backup_dir, replace(backup.stored, meta=meta), backup.report)
