"""Open the MANIFEST of a RocksDB or Titan directory, and follow it while it grows."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from bkctl.codec.log import (
    BLOCK_SIZE,
    Beginning,
    BrokenLogError,
    beginning,
    manifest_error,
    read_blocks,
    read_log,
)
from bkctl.errors import CorruptionError, SourceError
from bkctl.process.files.reads import retried, retried_pread
from bkctl.sst.format.file_reader import Pread
from bkctl.store.datadir.open_and_link import current, manifest_name, opened_manifest, size_of
from bkctl.store.format.manifest import VersionSet
from bkctl.store.snapshot.open_file import OpenFile

if TYPE_CHECKING:
    from bkctl.store.encryption.decrypted import FileKey
    from bkctl.store.encryption.dictionary import AtRest

_CHUNK_SIZE = 64 * BLOCK_SIZE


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
                head = retried_pread(descriptor, min(self.size, BLOCK_SIZE), 0)
                if self.key is None and beginning(head) is not Beginning.WHOLE:
                    raise missing_entry_error(self._at_rest, self.path, "MANIFEST")
            yield descriptor

    def blocks(
        self, descriptor: int, offset: int = 0, pread: Pread = retried_pread
    ) -> Iterator[bytes]:
        """Yield the MANIFEST's decrypted log blocks, from the one that holds `offset`."""
        file = OpenFile(self.path, descriptor, self.size, self.key, pread)
        return read_blocks(file.read_at, file.size, offset)

    def moved_on(self) -> bool:
        """Return whether the MANIFEST has been replaced or no longer has `size` bytes."""
        return self.is_replaced() or size_of(self.path) != self.size

    def is_replaced(self) -> bool:
        """Return whether CURRENT names another MANIFEST by now."""
        return self._current_content is not None and current(self._folder) != self._current_content


def missing_entry_error(at_rest: AtRest, path: Path, what: str) -> CorruptionError:
    """Return the error for a file that appears encrypted but has no key in TiKV's `file.dict`.

    `what` is the type of the file at `path`, such as "SST file".
    """
    return CorruptionError(
        f"{path}: not a valid unencrypted {what}, and {at_rest.path} has no entry for it: one of "
        "the two files is corrupt, or they were copied at different times"
    )


class ReplayedManifest(Protocol):
    """A state that is built from the records of a MANIFEST."""

    def apply(self, record: bytes) -> None:
        """Apply the next record; raise CorruptionError or SourceError if that is impossible."""


class FollowedManifest[Versions: ReplayedManifest]:
    """Parses a MANIFEST once, and afterwards only the records that the store appends.

    - `named`: the MANIFEST that was read last.
    - `versions`: the state after its last complete record.
    - `problem`: why the MANIFEST could not be opened or read to its end, if a running store may
      just have been replacing it or appending to it.
    """

    named: NamedManifest

    def __init__(
        self,
        choose: Callable[[], NamedManifest],
        make: Callable[[], Versions],
        pread: Pread,
        *,
        torn_tail_ok: bool,
    ) -> None:
        """Prepare to read a MANIFEST that may grow or be replaced.

        `choose` returns the current MANIFEST, and `make` returns an empty state to apply its
        records to. With `torn_tail_ok`, a truncated final record is ignored.
        """
        self._choose, self._make, self._pread = choose, make, pread
        self._torn_tail_ok = torn_tail_ok
        self._opened = contextlib.ExitStack()
        self._descriptor: int | None = None
        self._offset = 0
        self.versions = make()
        self.problem: CorruptionError | None = None

    def advance(self) -> bool:
        """Apply new MANIFEST records to `versions`; return whether it was rebuilt from scratch.

        Raise CorruptionError for a corrupt record, and SourceError if the file cannot be read.
        """
        if self._descriptor is not None:
            if not self.named.moved_on():
                return False
            size = retried(os.fstat, self._descriptor).st_size
            if size > self.named.size:
                self.named.size = size
                self._read(self._descriptor)
                return False
        self.close()
        self.named, self.versions, self._offset = self._choose(), self._make(), 0
        try:
            self._descriptor = self._opened.enter_context(self.named.opened())
        except CorruptionError as e:
            self.problem = e
        else:
            self._read(self._descriptor)
        return True

    def appended(self) -> Iterator[bytes]:
        """Yield the valid MANIFEST records written since `advance`, without applying them."""
        assert self._descriptor is not None
        named, size = self.named, retried(os.fstat, self._descriptor).st_size
        file = OpenFile(named.path, self._descriptor, size, named.key, self._pread)
        # A record that is still being written has not taken effect.
        with contextlib.suppress(BrokenLogError):
            blocks = read_blocks(file.read_at, size, self._offset)
            yield from (record.payload for record in read_log(blocks, None, self._offset))

    def _read(self, descriptor: int) -> None:
        self.problem = None
        try:
            # After a record that is larger than a chunk, such as the first list of files, chunks
            # are tried again.
            while self._apply_chunks(descriptor) and self._apply_records(descriptor, 1):
                pass
            self._apply_records(descriptor, None)
        except BrokenLogError as e:
            if not e.is_cut:
                raise manifest_error(self.named.path, e) from None
            if not self._torn_tail_ok:
                self.problem = manifest_error(self.named.path, e)

    def _apply_chunks(self, descriptor: int) -> bool:
        """Apply MANIFEST records in bulk; return False if too few remain for that to pay off."""
        named, versions = self.named, self.versions
        if named.size - self._offset < _CHUNK_SIZE or not isinstance(versions, VersionSet):
            return False
        from bkctl.store.format.record_chunks import ordinary_records  # it loads NumPy

        file = OpenFile(named.path, descriptor, named.size, named.key, self._pread)
        for chunk in ordinary_records(file, self._offset, _CHUNK_SIZE):
            self._apply(partial(versions.apply_chunk, chunk), int(chunk.file_ends[-1]))
        return True

    def _apply_records(self, descriptor: int, limit: int | None) -> bool:
        """Apply at most `limit` records one by one; return whether there was any."""
        start = self._offset
        blocks = self.named.blocks(descriptor, start, self._pread)
        for record in islice(read_log(blocks, None, start), limit):
            self._apply(partial(self.versions.apply, record.payload), record.end)
        return self._offset > start

    def _apply(self, step: Callable[[], None], end: int) -> None:
        try:
            step()
        except (CorruptionError, SourceError) as e:
            raise type(e)(f"{self.named.path}: {e}") from None
        self._offset = end

    def close(self) -> None:
        """Close the file; safe to call twice."""
        self._opened.close()
        self._descriptor = None
