"""Snapshot a store that is encrypted at rest, without writing any plaintext to disk.

    bkctl-view-…/db/     on disk, as described in `snapshot`
      000014.sst         link to an open, encrypted file of the store
      titandb/           links to encrypted blob files
      MANIFEST-000005    encrypted with the snapshot's own key
      000021.log         likewise; removed after replay
      000031.sst         result of WAL replay, encrypted with the snapshot's own key
      KEYS               link to an in-memory file with each file's key (`snapshot_files`)
    bkctl-memory-…/      on a tmpfs: where RocksDB replays one chunk of the WAL; then removed

RocksDB cannot read such a snapshot, so bkctl's own readers decrypt it (`encrypted_database`).
RocksDB still replays the WAL, in memory and one chunk at a time (`log_pieces`), so that even a
large WAL needs memory for only one chunk and its resulting SST files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bkctl.codec.encryption.cipher import IV_SIZE, new_iv, random_cipher
from bkctl.codec.log import BLOCK_SIZE, Beginning, beginning
from bkctl.errors import CorruptionError, SourceError
from bkctl.process.files.reads import exists
from bkctl.process.folders import temp_file_errors
from bkctl.sst.format.footer import is_magic
from bkctl.store.datadir.damage import UncertainKeys
from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.datadir.log_cache import CacheEntry, LogCache
from bkctl.store.datadir.memfd import MemoryFile, remove_memory_leftovers
from bkctl.store.datadir.open_and_link import is_open, read_file_chunks
from bkctl.store.datadir.snapshot_files import KEYS, OWN, take_added
from bkctl.store.encryption.decrypted import FileKey
from bkctl.store.encryption.snapshot_keys import encode_keys
from bkctl.store.format.manifest import LiveFile
from bkctl.store.format.wal_files import OpenLog, matching_files
from bkctl.store.format.wal_reader import read_batches
from bkctl.store.snapshot.encrypted_writer import EncryptedWriter, log_pieces, write_encrypted
from bkctl.store.snapshot.kept_wal import KeptWal
from bkctl.store.snapshot.named_manifest import missing_entry_error
from bkctl.store.snapshot.snapshot import StoreSnapshot
from bkctl.store.snapshot.wal_replay import FLUSH_BUFFER, LogFlusher
from bkctl.store.titan.manifest import FOLDER

_MAGIC_SIZE = 8
# Chosen so that a chunk usually produces one SST file per column family.
_PIECE = 3 * FLUSH_BUFFER // 4


class EncryptedSnapshot(StoreSnapshot):
    """A snapshot of a store that is encrypted at rest; open its files with `SnapshotFiles`."""

    def __init__(
        self,
        layout: StoreLayout,
        work_dir: Path | None = None,
        is_cancelled: Callable[[], bool] = lambda: False,
        *,
        salvages: bool = False,
        cache: LogCache | None = None,
        **options: Any,
    ) -> None:
        """Take a snapshot of the files of an encrypted store, in a new directory under `work_dir`.

        The arguments and errors are those of the base class, StoreSnapshot. In addition, WAL replay
        stops once `is_cancelled` returns true, and SourceError is raised if the encryption keys are
        unavailable.
        """
        assert layout.at_rest is not None
        self._at_rest = layout.at_rest
        # A running store uses all of its keys, so a missing one is not a loss to accept.
        self._gives_up_files = salvages and not is_open(layout.db_dir)
        self._work_dir = work_dir
        self._in_memory: dict[Path, MemoryFile] = {}
        self._own_cipher = random_cipher() if cache is None else cache.cipher
        remove_memory_leftovers(work_dir)
        super().__init__(layout, work_dir, is_cancelled, salvages=salvages, cache=cache, **options)

    def close(self) -> None:
        super().close()
        for file in self._in_memory.values():
            file.close()
        self._in_memory.clear()

    def add_file(self, name: str, content: Iterable[bytes]) -> Path:
        """Add an in-memory file to the snapshot directory and return its path."""
        path = self.folder / name
        self._put(path, content)
        return path

    @contextmanager
    def replaying(self) -> Iterator[Path]:
        """Replay the WAL, then yield the snapshot directory so that the caller can add SST files.

        On exit, the encryption keys of the added files and the updated MANIFEST are loaded.
        """
        if self.has_wal:
            self._flush()
        yield self.db_dir
        self._load_added_keys()
        self._read_state()

    def _flush(self) -> None:
        logs = {int(path.stem): path for path in sorted(matching_files(self.db_dir, "*.log"))}
        batches = ((number, self._batches(path, number)) for number, path in logs.items())
        keys, cipher = self._keys, self._own_cipher
        writer = EncryptedWriter(self.db_dir, keys, cipher, self.state, self.manifest)
        last_sequence, added = self.state.last_sequence, list[LiveFile]()
        with LogFlusher(self.source, self._is_cancelled) as flusher:
            for piece in log_pieces(batches, _PIECE):
                files, last = writer.replay(piece, flusher.flush)
                added += files
                last_sequence = max(last_sequence, last)
        writer.add(added, last_sequence)
        with temp_file_errors(self.db_dir):
            for path in logs.values():
                path.unlink()
                keys.pop(path.name, None)
        self._put_keys(self.db_dir, keys)

    def _batches(self, path: Path, number: int) -> Iterator[bytes]:
        try:
            yield from read_batches(path, number, self.open_copy)
        except CorruptionError as wal_corruption:
            raise CorruptionError(f"{self.source / path.name}: {wal_corruption}") from None

    def _load_added_keys(self) -> None:
        """Load the encryption keys of files that another process added to the snapshot."""
        added = take_added(self.db_dir)
        for name, iv in added.items():
            self._keys[name] = FileKey(self._own_cipher, iv)
        if added:
            self._put_keys(self.db_dir, self._keys)

    def _take_files(self, entry: CacheEntry, kept: KeptWal) -> None:
        super()._take_files(entry, kept)
        self._keys |= {name: FileKey(self._own_cipher, iv) for name, iv in kept.files.items()}

    def _publish_keys(self) -> None:
        self._put_keys(self.db_dir, self._keys)

    def _find_keys(self, logs: Sequence[OpenLog]) -> None:
        # The dictionary is not refreshed, because it has the entries of the captured state.
        self._keys = {}
        for file in self.state.live_files:
            if file.name not in self.lost:
                end = max(0, file.size - _MAGIC_SIZE)
                is_plain = is_magic(self.held.read(file.name, end, _MAGIC_SIZE))
                path = self.source / file.name
                if why := self._find_key(path, file.name, "SST file", is_plain=is_plain):
                    self.held.give_up(file.name, why)
        for blob in self.blob_files:
            from bkctl.store.titan.blob_file import is_blob_file  # it brings numpy

            is_plain = is_blob_file(self.held_blobs.read(blob.name, 0, _MAGIC_SIZE))
            path, name = self.titan_dir / blob.name, f"{FOLDER}/{blob.name}"
            if why := self._find_key(path, name, "blob file", is_plain=is_plain):
                self.held_blobs.give_up(blob.name, why)
        for log in logs:
            self._find_log_key(log)

    def _find_key(self, path: Path, name: str, what: str, *, is_plain: bool) -> str:
        """Save the encryption key of the store file `path` for the snapshot file `name`.

        Raise CorruptionError if TiKV's `file.dict` has no key for the file, unless `is_plain` says
        that the file is valid unencrypted. `what` describes the file in that error, for example
        "SST file". In salvage mode, return the error's message instead; otherwise return "".
        """
        try:
            key = self._at_rest.key_of(path)
            if key is not None:
                self._keys[name] = key
            elif not is_plain:
                raise missing_entry_error(self._at_rest, path, what)
        except CorruptionError as e:
            if not self._gives_up_files:
                raise
            return str(e)
        return ""

    def _find_log_key(self, log: OpenLog) -> None:
        """Look up a WAL file's encryption key and check that it decrypts the first record.

        Without this check, a file that cannot be decrypted would be mistaken for an empty one.
        """
        why = self._find_key(log.path, log.path.name, "WAL file", is_plain=True)
        key = self._keys.get(log.path.name)
        head = read_file_chunks(log.descriptor, min(log.size, BLOCK_SIZE), key)
        first_record = beginning(b"".join(head))
        is_plain = first_record not in (Beginning.CUT, Beginning.DAMAGED)
        why = why or self._find_key(log.path, log.path.name, "WAL file", is_plain=is_plain)
        if not why and not is_plain and self._at_rest.is_salvaged:
            why = f"{log.path}: the file's entry in {self._at_rest.path} may be corrupt"
        if why:
            self.damage.uncertain.append(UncertainKeys(f"{why}; its writes may be missing"))
        if first_record is Beginning.DAMAGED and not (self._point_in_time or self._gives_up_files):
            raise CorruptionError(
                f"{log.path}: the write-ahead log is corrupt: it does not start with a valid "
                "record after decryption",
                remedy="use --recovery point-in-time to read only the writes before the "
                "corruption, as TiKV would",
            )

    def replace_file(self, name: str, pieces: Iterable[bytes]) -> None:
        """Replace the snapshot's file `name` with the byte chunks `pieces`, written encrypted.

        The encryption key is a temporary one that belongs to the snapshot. The store is not
        changed.
        """
        self._write_file(name, pieces)
        self._put_keys(self.db_dir, self._keys)

    def _write_file(self, name: str, pieces: Iterable[bytes]) -> None:
        key = FileKey(self._own_cipher, new_iv())
        self.put_file(name, map(key.cipher.at(key.iv, 0).update, pieces))
        self._keys[name] = key

    def _write_manifest(self, folder: Path, manifest: str, content: Iterable[bytes]) -> None:
        key = write_encrypted(folder / manifest, content, self._own_cipher)
        super()._name_manifest(folder, manifest)
        self._put_keys(folder, {**self._keys, manifest: key})

    def _name_manifest(self, folder: Path, manifest: str) -> None:
        super()._name_manifest(folder, manifest)
        self._put_keys(folder, self._keys)

    def _put_keys(self, folder: Path, keys: Mapping[str, FileKey]) -> None:
        own = FileKey(self._own_cipher, bytes(IV_SIZE))
        self._put(folder / KEYS, [encode_keys({**keys, OWN: own})])

    def _put(self, link: Path, chunks: Iterable[bytes]) -> None:
        """Write `chunks` to a new in-memory file, and make `link` a symlink to that file."""
        file = MemoryFile(chunks)
        link.unlink(missing_ok=True)
        if (before := self._in_memory.pop(link, None)) is not None:
            before.close()
        self._in_memory[link] = file
        if not exists(file.path):
            raise SourceError(
                "cannot read an encrypted store without /proc; mount /proc and try again"
            )
        link.symlink_to(file.path)
