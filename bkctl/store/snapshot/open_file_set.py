"""Pins the files of a store, or of its titandb: open from one moment on, and linked from then.

    db/ and db/titandb/     of the store           of the view
      CURRENT                 names the MANIFEST
      MANIFEST-000005         names the files
      000014.sst 000002.blob                         links to the open files

The files are right if the MANIFEST was the same from before it was read until all were open: until
it changes, no file that it needs may go.

Titan adds a file to its MANIFEST before RocksDB has an index that leads there, and takes it out
once nothing does. So blob files are right for a state of RocksDB if Titan's MANIFEST was the same
from before RocksDB's was read until all of that state was opened.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.codec.log import BLOCK_SIZE, Beginning, beginning, blocks_of
from bkctl.errors import CorruptionError
from bkctl.store.datadir.open_and_link import (
    allow_descriptors,
    current,
    link_open,
    manifest_name,
    open_sized,
    opened_manifest,
    pieces_of,
    size_of,
)
from bkctl.store.titan.manifest import FOLDER, BlobFileMeta, read_titan_manifest

if TYPE_CHECKING:
    from bkctl.store.encryption.decrypted import FileKey
    from bkctl.store.encryption.dictionary import AtRest


class NamedManifest:
    """The MANIFEST that CURRENT names in a folder of a store, as it is when it is `opened`.

    `key` is what it is encrypted with; None where it is plain.
    """

    def __init__(self, folder: Path, at_rest: AtRest | None) -> None:
        """Read CURRENT; `at_rest` is the store's, if it is encrypted.

        Raises CorruptionError, SourceError.
        """
        self._folder, self._at_rest = folder, at_rest
        self._said = current(folder)
        self.path = folder / manifest_name(self._plain(self._said), folder)
        self.size = -1
        self.key: FileKey | None = None

    def _plain(self, said: bytes) -> bytes:
        if self._at_rest is None:
            return said
        self._at_rest.refresh()
        key = self._at_rest.key_of(self._folder / "CURRENT")
        # TiKV up to 5.0 encrypted it; a later one writes it plain, whatever is noted of it.
        plain = said if key is None else key.crypt(said, 0)
        return plain if plain.startswith(b"MANIFEST-") else said

    @contextlib.contextmanager
    def opened(self) -> Iterator[int]:
        """Its descriptor; raises CorruptionError, too, where it is neither encrypted nor plain."""
        with opened_manifest(self.path) as (descriptor, self.size):
            if self._at_rest is not None:
                self._at_rest.refresh()
                self.key = self._at_rest.key_of(self.path)
                head = os.pread(descriptor, min(self.size, BLOCK_SIZE), 0)
                if self.key is None and beginning(head) is not Beginning.WHOLE:
                    raise no_entry(self._at_rest, self.path, "MANIFEST")
            yield descriptor

    def blocks(self, descriptor: int) -> Iterator[bytes]:
        """What it holds as blocks of a log."""
        for piece in pieces_of(descriptor, self.size, self.key):
            yield from blocks_of(piece)

    def moved_on(self) -> bool:
        """Whether there is another one, or more in it, than when it was opened."""
        return current(self._folder) != self._said or size_of(self.path) != self.size


def no_entry(at_rest: AtRest, path: Path, what: str) -> CorruptionError:
    """The error of a file that is not plain, and that file.dict does not know."""
    return CorruptionError(
        f"{path}: is no plain {what}, and {at_rest.path} has no entry for it: one of the "
        "two is damaged, or from another moment"
    )


class HeldFiles:
    """Files of a folder of the store that are held open, by their names."""

    def __init__(self, folder: Path, *, salvages: bool) -> None:
        """With `salvages` it is no error if a file is missing, or of another size: it is `lost`."""
        self._folder, self._salvages = folder, salvages
        self._descriptors: dict[str, int] = {}
        self.lost: dict[str, str] = {}
        """Those that could not be opened, and why."""

    def hold(self, wanted: Mapping[str, tuple[int, str]]) -> None:
        """Open these, and let others go; each has its size, and what says so.

        Raises CorruptionError for what is missing or of another size, SourceError.
        """
        for name in self._descriptors.keys() - wanted.keys():
            os.close(self._descriptors.pop(name))
        self.lost.clear()
        for name, (size, named) in wanted.items():
            if name not in self._descriptors:
                try:
                    self._descriptors[name] = open_sized(self._folder / name, size, named)
                except CorruptionError as e:
                    if not self._salvages:
                        raise
                    self.lost[name] = str(e)

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Some bytes of a file, as they are."""
        return os.pread(self._descriptors[name], length, offset)

    def link_into(self, folder: Path) -> None:
        """Make a link to each; raises OSError, SourceError."""
        for name, descriptor in self._descriptors.items():
            link_open(folder / name, descriptor, self._folder / name)

    def close(self) -> None:
        """Let them go; may be called twice."""
        self.hold({})


class BlobPins:
    """The blob files of the store in `db_dir`; none where it has no Titan."""

    def __init__(
        self, db_dir: Path, at_rest: AtRest | None, *, point_in_time: bool, salvages: bool
    ) -> None:
        """Nothing is read yet; `point_in_time` is as for `PinnedView`, `salvages` for HeldFiles."""
        self.folder = db_dir / FOLDER
        self._at_rest, self._point_in_time = at_rest, point_in_time
        self._manifest: NamedManifest | None = None
        self.held = HeldFiles(self.folder, salvages=salvages)
        self.files: tuple[BlobFileMeta, ...] = ()
        """The files that are pinned."""
        self.lost: dict[BlobFileMeta, str] = {}
        """Those that could not be, and why."""

    def pin(self) -> bool:
        """Open what Titan's MANIFEST names now; False where Titan moved on meanwhile.

        Raises CorruptionError for what is damaged, missing or of another size, SourceError.
        """
        named: tuple[BlobFileMeta, ...] = ()
        self._manifest = NamedManifest(self.folder, self._at_rest) if self._is_there() else None
        try:
            if self._manifest is not None:
                with self._manifest.opened() as descriptor:
                    named = read_titan_manifest(
                        self._manifest.blocks(descriptor),
                        self._manifest.path,
                        torn_tail_ok=self._point_in_time,
                    )
            allow_descriptors(len(named), self.folder, "blob files")
            said = "titandb's MANIFEST names it"
            self.held.hold(
                {file.name: (file.size, f"{said} ({file.size} bytes)") for file in named}
            )
        except CorruptionError:
            if self.moved_on():
                return False
            raise
        lost = self.held.lost
        self.lost = {file: lost[file.name] for file in named if file.name in lost}
        self.files = tuple(file for file in named if file.name not in lost)
        return not self.moved_on()

    def moved_on(self) -> bool:
        """Whether Titan changed its set of files since `pin`."""
        return self._is_there() if self._manifest is None else self._manifest.moved_on()

    def link_into(self, view_dir: Path) -> None:
        """Make the links, in a folder of its own, which is there only if the store has a titandb.

        Raises OSError, SourceError.
        """
        if self._manifest is not None:
            (view_dir / FOLDER).mkdir()
            self.held.link_into(view_dir / FOLDER)

    def _is_there(self) -> bool:
        """Whether there is a CURRENT, or a blob file that lacks one."""
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            names = os.listdir(self.folder)
            return "CURRENT" in names or any(name.endswith(".blob") for name in names)
        return False
