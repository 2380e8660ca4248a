"""The backup's side of the comparison: a chain whose last backup is not published yet.

The keys are cut where the files of full data start. The pieces cover all keys that were asked for,
so a range that the backup has forgotten falls into one of them.

    full backup    |--file--|   |--file--|--file--|
    changes                           |-file-|
    pieces       | |------------|--------|------------|
                     unchanged   changed    changed
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from operator import attrgetter, xor
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.clients.checksum import ASKABLE_KEYS, Sums
from bkctl.codec.crc64 import crc64
from bkctl.keys import NO_KEYS, KeyRange, KeySet
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import plain_reader
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.backup_reader import BackupSnapshot, Encoding
from bkctl.repository.read.base_chain import BaseChain
from bkctl.repository.read.chain_excerpt import ChainExcerpt, ExcerptLayer
from bkctl.repository.read.file_index import ChainFiles
from bkctl.sst.read.reader import SstReader
from bkctl.storage.base import Storage

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

# A table that is newer than the full backup is cut after this many stored bytes.
_MOST_CHANGES = 64 << 20
_TOP = ASKABLE_KEYS.span.end_key


class Draft(Struct, frozen=True):
    """A backup that has all its `files`, with the `report` that it would be published with."""

    report: Report
    files: Sequence[BackupFile]


class Piece(Struct, eq=False):
    """Keys that are compared together.

    - `size`, `weight`: the stored and the uncompressed bytes of the files that start in the piece.
    - `totals`: the recorded sums of its files, or None if incremental backups have changed it.
    - `is_exact`: whether those files can have no other keys.
    """

    keys: KeySet = NO_KEYS
    size: int = 0
    weight: int = 1
    totals: Sums | None = Sums()
    is_exact: bool = True


class DraftChain:
    """Reads `draft` on top of `base` as a restore would. Raises CorruptionError or StorageError."""

    def __init__(
        self, storage: Storage, draft: Draft, base: BaseChain | None, cipher: Cipher | None
    ) -> None:
        self._storage, self._report, self._cipher = storage, draft.report, cipher
        self._own = BackupSnapshot(BackupDir(storage, draft.report.name), draft.files)
        self._earlier = ChainFiles(storage, base.backups if base else ())
        covered = draft.report.covered or ()
        self._in_full = KeySet.of(each.keys for each in covered if not each.start_ts)
        continued = KeySet.of(each.keys for each in covered) - self._in_full
        self._continued = continued & (base.complete_keys if base else NO_KEYS)
        self._usable = self._in_full | self._continued

    def pieces(self, keys: KeySet) -> Iterator[Piece]:
        """Cut `keys` into pieces, in key order, without reading a data file."""
        piece, start, changes, changed_to = Piece(), b"", 0, b""
        for file, is_whole in self._files(keys):
            if file.start_key > start and (is_whole or changes >= _MOST_CHANGES):
                piece.keys = keys.within(KeyRange(start, file.start_key))
                if piece.keys:
                    yield piece
                piece, start, changes = Piece(), file.start_key, 0
            if not is_whole:
                changes += file.size
                changed_to = max(changed_to, file.keys.end_key or _TOP)
            piece.size += file.size
            piece.weight += file.total_bytes
            piece.is_exact &= keys.has(file.keys)
            if piece.totals is None or changed_to > start:
                piece.totals = None
            else:
                piece.totals += Sums(file.crc64xor, file.total_kvs, file.total_bytes)
        piece.keys = keys.within(KeyRange(start, b""))
        if piece.keys:
            yield piece

    def _files(self, keys: KeySet) -> Iterator[tuple[BackupFile, bool]]:
        """Yield the files of `keys` in key order, and whether all of each is used as full data."""

        def marked(
            files: Iterable[BackupFile], usable: KeySet, in_full: KeySet
        ) -> Iterator[tuple[BackupFile, bool]]:
            wanted = keys & usable
            for file in files:
                if wanted.meets(file.keys):
                    yield file, usable.has(file.keys) and in_full.has(file.keys)

        own = self._own.files_in(keys.span.start_key, keys.span.end_key)
        layers = [marked(own, self._usable, self._in_full)]
        for backup, usable in self._earlier.usable(self._continued):
            for family in backup.index.families:
                layers.append(marked(backup.files(keys.span, family), usable, backup.index.in_full))
        return iter(heapq.merge(*layers, key=lambda each: each[0].start_key))

    def read(self, keys: KeySet) -> Iterator[tuple[Sums, bytes]]:
        """Read `keys` in batches; yield the sums of each, and the key at which the next starts."""
        excerpt = ChainExcerpt(keys.span, self._layers(KeySet((keys.span,))), self._cipher)
        for batch in excerpt.batches(self._storage, reads_all=False):
            found = batch.keys.tolist()
            end = found[-1] + b"\0"
            has_all = keys.has(KeyRange(found[0], end))
            # The backup's own, faster checksum code is among the things to be confirmed.
            pairs = [
                key + value
                for key, value in zip(found, batch.values.tolist(), strict=True)
                if has_all or key in keys
            ]
            yield Sums(reduce(xor, map(crc64, pairs), 0), len(pairs), sum(map(len, pairs))), end

    def from_block(self, keys: KeySet, number: int) -> KeySet:
        """Return `keys` from a block of their largest file on, or all of them.

        The block's `number` is taken modulo the number of blocks.
        """
        layers = {file: layer for layer in self._layers(keys) for file in layer.files}
        if (file := max(layers, key=attrgetter("size"), default=None)) is None:
            return keys
        with layers[file].directory(self._storage).open_file(file.name) as stored:
            sst = SstReader(plain_reader(stored, file, self._cipher), file.name)
            shape = sst.properties.index
            ends = [
                entry.separator
                for handle in sst.index_partitions(shape)
                for entry in sst.partition_entries(handle, shape)
            ]
        starts = [b"", *ends[:-1]]
        # An index key can be shortened, so it is not decoded, but loses its prefix and markers.
        start = bytes(each for at, each in enumerate(starts[number % len(starts)]) if at % 9)
        return keys.within(KeyRange(start, b"")) or keys

    def _layers(self, keys: KeySet) -> tuple[ExcerptLayer, ...]:
        earlier = list(self._earlier.newest_first(keys & self._continued))
        files = tuple(self._own.files_in(keys.span.start_key, keys.span.end_key))
        name, encoding = self._report.name, Encoding(False, 0, self._report.end_ts)
        own = ExcerptLayer(len(earlier), name, False, encoding, files, keys & self._usable, {})
        return *reversed(earlier), own
