"""Hold a consistent set of a store's SST and blob files open, and link them into a snapshot.

    db/ and db/titandb/     in the store           in the snapshot
      CURRENT                 names the MANIFEST
      MANIFEST-000005         names the files
      000014.sst 000002.blob                         links to the open files

The set is consistent if the MANIFEST did not change from before it was read until all files were
open, because no file is deleted while the MANIFEST still needs it.

Titan adds a blob file to its MANIFEST before RocksDB has a blob index that points to it, and
removes it once none does. The blob files therefore match a RocksDB state if Titan's MANIFEST did
not change from before RocksDB's was read until all files of that state were open.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.codec.log import BLOCK_SIZE, Beginning, beginning, split_into_blocks
from bkctl.errors import CorruptionError
from bkctl.store.datadir.open_and_link import (
    allow_descriptors,
    current,
    manifest_name,
    opened_manifest,
    read_file_chunks,
    size_of,
)
from bkctl.store.snapshot.held_files import HeldFiles
from bkctl.store.titan.manifest import FOLDER, BlobFileMeta, read_titan_manifest

if TYPE_CHECKING:
    from bkctl.store.encryption.decrypted import FileKey
    from bkctl.store.encryption.dictionary import AtRest


class NamedManifest:
    """The current MANIFEST of a RocksDB or Titan directory, as named by its CURRENT file.

    - `path`: the MANIFEST file.
    - `size`: the file's size in bytes, set when the method `opened` opens the file.
    - `key`: the file's encryption key, set at the same time; None if the file is not encrypted.
    """

    def __init__(self, folder: Path, at_rest: AtRest | None, name: str = "") -> None:
        """Find the name of the current MANIFEST by reading the CURRENT file in `folder`.

        `at_rest` supplies the encryption keys of an encrypted store. Raise CorruptionError or
        SourceError if CURRENT cannot be read. If `name` is given, CURRENT is not read.
        """
        self._folder, self._at_rest = folder, at_rest
        self._current_content = None if name else current(folder)
        if self._current_content is not None:
            name = manifest_name(self._plain(self._current_content), folder)
        self.path = folder / name
        self.size = -1
        self.key: FileKey | None = None

    def _plain(self, content: bytes) -> bytes:
        if self._at_rest is None:
            return content
        self._at_rest.refresh()
        key = self._at_rest.key_of(self._folder / "CURRENT")
        # TiKV up to 5.0 encrypts CURRENT; later versions do not, whatever the dictionary says.
        plain = content if key is None else key.crypt(content, 0)
        return plain if plain.startswith(b"MANIFEST-") else content

    @contextlib.contextmanager
    def opened(self) -> Iterator[int]:
        """Open the MANIFEST and yield its file descriptor.

        Raise CorruptionError if it is missing, or has no key and is not valid plaintext.
        """
        with opened_manifest(self.path) as (descriptor, self.size):
            if self._at_rest is not None:
                self._at_rest.refresh()
                self.key = self._at_rest.key_of(self.path)
                head = os.pread(descriptor, min(self.size, BLOCK_SIZE), 0)
                if self.key is None and beginning(head) is not Beginning.WHOLE:
                    raise missing_entry_error(self._at_rest, self.path, "MANIFEST")
            yield descriptor

    def blocks(self, descriptor: int) -> Iterator[bytes]:
        """Yield the MANIFEST's decrypted contents as log blocks."""
        for piece in read_file_chunks(descriptor, self.size, self.key):
            yield from split_into_blocks(piece)

    def moved_on(self) -> bool:
        """Return whether the MANIFEST has been replaced or has grown since it was opened."""
        if self._current_content is not None and current(self._folder) != self._current_content:
            return True
        return size_of(self.path) != self.size


def missing_entry_error(at_rest: AtRest, path: Path, what: str) -> CorruptionError:
    """Return the error for a file that appears encrypted but has no key in TiKV's `file.dict`.

    `what` is the type of the file at `path`, such as "SST file".
    """
    return CorruptionError(
        f"{path}: not a valid unencrypted {what}, and {at_rest.path} has no entry for it: one of "
        "the two files is corrupt, or they were copied at different times"
    )


class BlobPins:
    """Holds open the Titan blob files of the store in `db_dir`, if it has any."""

    def __init__(
        self, db_dir: Path, at_rest: AtRest | None, *, point_in_time: bool, salvages: bool
    ) -> None:
        """Prepare to open the blob files of the store in `db_dir`.

        With `point_in_time`, a truncated final record of Titan's MANIFEST is ignored. With
        `salvages`, a blob file that is missing or has the wrong size is recorded in `lost` instead
        of causing an error.
        """
        self.folder = db_dir / FOLDER
        self._at_rest, self._point_in_time = at_rest, point_in_time
        self._manifest: NamedManifest | None = None
        self._is_rescued = False
        self.held = HeldFiles(self.folder, salvages=salvages)
        self.files: tuple[BlobFileMeta, ...] = ()
        """The blob files that are held open."""
        self.lost: dict[BlobFileMeta, str] = {}
        """The reason for each blob file that could not be opened."""

    def pin(self, rescued: Callable[[], tuple[BlobFileMeta, ...]] | None = None) -> bool:
        """Open the blob files in Titan's MANIFEST; return False if the MANIFEST changed meanwhile.

        For a stopped store, `rescued` may supply the list of files in place of the MANIFEST.
        Raise CorruptionError if a file is corrupt, missing or has the wrong size, and SourceError
        if it cannot be read.
        """
        named: tuple[BlobFileMeta, ...] = ()
        self._manifest = None
        if self._has_titan_files():
            if rescued is None:
                self._manifest = NamedManifest(self.folder, self._at_rest)
            else:
                named, self._is_rescued = rescued(), True
        try:
            if self._manifest is not None:
                with self._manifest.opened() as descriptor:
                    named = read_titan_manifest(
                        self._manifest.blocks(descriptor),
                        self._manifest.path,
                        torn_tail_ok=self._point_in_time,
                    )
            allow_descriptors(len(named), self.folder, "blob files")
            listed = "titandb's MANIFEST lists this file"
            self.held.hold(
                {file.name: (file.size, f"{listed} ({file.size} bytes)") for file in named}
            )
        except CorruptionError:
            if self.moved_on():
                return False
            raise
        lost = self.held.lost
        self.lost = {file: lost[file.name] for file in named if file.name in lost}
        self.files = tuple(file for file in named if file.name not in lost)
        return not self.moved_on()

    def give_up(self, file: BlobFileMeta, why: str) -> None:
        """Close a blob file that turned out to be unreadable, and record it in `lost`."""
        self.held.give_up(file.name, why)
        self.lost[file] = why
        self.files = tuple(each for each in self.files if each != file)

    def moved_on(self) -> bool:
        """Return whether Titan has changed its set of blob files since `pin` opened them."""
        if self._is_rescued:
            return False
        return self._has_titan_files() if self._manifest is None else self._manifest.moved_on()

    def link_into(self, snapshot_dir: Path) -> None:
        """Link the blob files into a new titandb/ in `snapshot_dir`, if the store uses Titan.

        Raise OSError or SourceError on failure.
        """
        if self._manifest is not None or self._is_rescued:
            (snapshot_dir / FOLDER).mkdir()
            self.held.link_into(snapshot_dir / FOLDER)

    def _has_titan_files(self) -> bool:
        """Return whether titandb has a CURRENT file or any blob file."""
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            names = os.listdir(self.folder)
            return "CURRENT" in names or any(name.endswith(".blob") for name in names)
        return False
