"""Find the SST files of a backup chain by key, without loading the backups' metadata.

Each backup has two objects in the repository's cache (`bkctl.repository.catalog.cache`):

    files    | block | block | ...      each an entry with a few files of one column family
    index    each block's column family, first key and position, and the keys that are saved in full

They are rebuilt from the metadata on a miss.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from operator import attrgetter

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError, StorageError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog import cache
from bkctl.repository.catalog.entries.file_stats import file_column_family
from bkctl.repository.catalog.loaded_chain import LoadedChain, load_chain
from bkctl.repository.read.backup_reader import Encoding
from bkctl.repository.read.chain_excerpt import ExcerptLayer
from bkctl.storage.base import Storage

_BLOCK_FILES, _BLOCKS_AT_ONCE = 64, 16


class BackupRef(Struct, frozen=True, array_like=True):
    """A backup's name, the SHA-256 of its backupmeta, and the key of its cache entries."""

    name: str
    sha256: bytes
    fingerprint: bytes

    def entry_key(self, kind: str) -> bytes:
        """Return what binds a cache entry to its `kind` and this backupmeta; b"" for no cache."""
        if not self.fingerprint:
            return b""
        return hashlib.sha256(self.sha256 + self.fingerprint + kind.encode()).digest()


class _Blocks(Struct, frozen=True):
    """The blocks of one column family: block `n` has the bytes from `offsets[n]` to the next."""

    first_keys: list[bytes]
    offsets: list[int]


class _Index(Struct, frozen=True):
    is_at_root: bool
    encoding: Encoding
    in_full: KeySet
    families: dict[str, _Blocks]


class FileIndex:
    """Looks up the files of one backup. Its methods raise CorruptionError or StorageError."""

    def __init__(self, storage: Storage, backup: BackupRef, kept_bytes: int = 0) -> None:
        """Keep up to `kept_bytes` of the blocks that are read, for lookups in any order."""
        self._storage, self.backup = storage, backup
        self._room, self._kept = kept_bytes, dict[tuple[str, int], bytes]()
        self._index_name, self._files_name = (
            cache.entry_name(backup.name, kind) for kind in ("index", "files")
        )
        self._index: _Index | None = None
        # By column family, the offset and the bytes of `files` that are in memory: the blocks that
        # were read last, or all if they cannot be stored.
        self._held: dict[str, tuple[int, bytes]] = {}
        self._was_rebuilt = False

    @property
    def index(self) -> _Index:
        """The backup's index, which is read or built on first use."""
        if self._index is None:
            key = self.backup.entry_key("index")
            self._index = cache.read_entry(self._storage, self._index_name, key, _Index)
        return self._index or self._rebuild()

    def files(self, keys: KeyRange, family: str = "") -> Iterator[BackupFile]:
        """Yield the files of one column family, or of all, that overlap the raw user `keys`."""
        wanted = KeySet((keys,))
        for name, blocks in self.index.families.items():
            if family in ("", name):
                starts = blocks.first_keys
                stop = bisect_left(starts, keys.end_key) if keys.end_key else len(starts)
                for number in range(max(0, bisect_right(starts, keys.start_key) - 1), stop):
                    yield from (e for e in self._block(name, number, stop) if wanted.meets(e.keys))

    def build(self, loaded: LoadedChain) -> _Index:
        """Build the index from a chain of only this backup, and store it in the cache."""
        (backup,), key = loaded.backups, self.backup.entry_key("index")
        if backup.stored.sha256 != self.backup.sha256:
            raise CorruptionError(f"{backup.backup_dir.where} has changed since it was listed")
        files = (
            replace(e, cf=e.cf or file_column_family(e), sha256=b"") for e in backup.meta.files
        )
        data, families = bytearray(), {}
        ordered = sorted(files, key=attrgetter("cf", "start_key"))
        for family, group in groupby(ordered, attrgetter("cf")):
            own, blocks = list(group), _Blocks([], [len(data)])
            for number, first in enumerate(range(0, len(own), _BLOCK_FILES)):
                block = own[first : first + _BLOCK_FILES]
                block_key = self._block_key(family, number)
                data += cache.encode_entry(block, block_key, self._storage.meta_cipher)
                blocks.first_keys.append(block[0].start_key)
                blocks.offsets.append(len(data))
            families[family] = blocks
        is_at_root = not backup.backup_dir.object_name("")
        encoding = Encoding.of(backup.meta, backup.meta.end_version)
        self._index = _Index(is_at_root, encoding, loaded.links[0].in_full, families)
        self._held = dict.fromkeys(families, (0, stored := bytes(data)))
        # A second rebuild means that the cache accepts writes, but cannot be read.
        may_store = bool(key) and not self._was_rebuilt
        if may_store and cache.write_object(self._storage, self._files_name, stored):
            cache.write_entry(self._storage, self._index_name, key, self._index)
            self._held = {}
        return self._index

    def _rebuild(self) -> _Index:
        try:
            index = self.build(load_chain(self._storage, [self.backup.name]))
        except UsageError as e:  # The backup has been removed.
            raise StorageError(str(e)) from None
        self._was_rebuilt = True
        return index

    def _block(self, family: str, number: int, stop: int) -> list[BackupFile]:
        """Return the files of a block, and read ahead in the blocks before `stop`."""
        for _ in range(3):
            offsets = self.index.families[family].offsets
            start, end = offsets[number : number + 2]
            offset, held = self._held.get(family, (0, b""))
            if kept := self._kept.get((family, number)):
                offset, held = start, kept
            if not offset <= start < end <= offset + len(held):
                offset, held = start, b""
                with suppress(StorageError), self._storage.open(self._files_name) as reader:
                    held = reader.read_at(
                        start, offsets[min(stop, number + _BLOCKS_AT_ONCE)] - start
                    )
                self._held[family] = offset, held
            entry = held[start - offset : end - offset]
            key, cipher = self._block_key(family, number), self._storage.meta_cipher
            if files := cache.decode_entry(entry, key, cipher, list[BackupFile]):
                if not kept and len(entry) <= self._room:
                    self._kept[family, number], self._room = entry, self._room - len(entry)
                return files
            self._rebuild()
        raise CorruptionError(f"backup {self.backup.name} lists files that cannot be indexed")

    def _block_key(self, family: str, number: int) -> bytes:
        return self.backup.entry_key(f"files {number} {family}")


class ChainFiles:
    """Looks up the files of a chain of `backups`, which are ordered oldest first."""

    def __init__(self, storage: Storage, backups: Sequence[BackupRef], kept_bytes: int = 0) -> None:
        self._indexes = [FileIndex(storage, each, kept_bytes // len(backups)) for each in backups]

    def usable(self, keys: KeySet) -> Iterator[tuple[FileIndex, KeySet]]:
        """Yield each backup with those of `keys` that a restore reads from it, newest first."""
        for backup in reversed(self._indexes):
            if not keys:
                return
            yield backup, keys
            keys -= backup.index.in_full

    def newest_first(self, keys: KeySet, family: str = "") -> Iterator[ExcerptLayer]:
        """Yield each backup's files for raw user `keys`, for which the chain must be complete.

        Raise CorruptionError or StorageError if a backup's metadata is needed, and cannot be read.
        """
        for age, (backup, own) in enumerate(self.usable(keys)):
            if files := tuple(e for e in backup.files(own.span, family) if own.meets(e.keys)):
                number, name, index = len(self._indexes) - 1 - age, backup.backup.name, backup.index
                yield ExcerptLayer(number, name, index.is_at_root, index.encoding, files, own, {})
