"""A pinned view of a store that is encrypted at rest: nothing of it is plain on any disk.

    bkctl-view-…/db/     on disk, as `view` shows it; in it
      000014.sst         link to an open file of the store, encrypted as it is there
      titandb/           links to blob files, which are so, too
      MANIFEST-000005    copy, encrypted as in the store, or with a key of the view's own
      000021.log         copy, encrypted as in the store; gone once it is replayed
      000031.sst         what logs were replayed into, encrypted with a key of the view's own
      KEYS               link to a file in memory: what each file is encrypted with (`view_files`)
    bkctl-memory-…/      in memory: where RocksDB replays a piece of the logs, gone after that

RocksDB cannot read such a view; bkctl's own readers decrypt what they read (`encrypted_database`).
RocksDB replays the logs all the same, a piece of them at a time (`log_pieces`), in memory: of a
store with large logs, no more than a piece and what it is replayed into is there at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from bkctl.codec.cipher import IV_SIZE, new_iv, random_cipher
from bkctl.codec.log import BLOCK_SIZE, Beginning, beginning
from bkctl.errors import CorruptionError, SourceError
from bkctl.process.folders import making_files
from bkctl.sst.format.footer import is_magic
from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.datadir.memfd import MemoryFile, remove_memory_leftovers
from bkctl.store.datadir.open_and_link import pieces_of
from bkctl.store.datadir.snapshot_files import KEYS, OWN, take_added
from bkctl.store.encryption.decrypted import FileKey
from bkctl.store.encryption.snapshot_keys import encode_keys
from bkctl.store.format.manifest import LiveFile, ManifestState
from bkctl.store.format.wal_files import OpenLog
from bkctl.store.format.wal_reader import read_batches
from bkctl.store.snapshot.encrypted_writer import EncryptedWriter, log_pieces, write_encrypted
from bkctl.store.snapshot.open_file_set import NamedManifest, no_entry
from bkctl.store.snapshot.snapshot import PinnedView
from bkctl.store.snapshot.wal_replay import FLUSH_BUFFER, LogFlusher
from bkctl.store.titan.log_entries import with_marked_indexes
from bkctl.store.titan.manifest import FOLDER

_MAGIC_SIZE = 8
# So that what a family has in a piece is one file, most often.
_PIECE = 3 * FLUSH_BUFFER // 4


class EncryptedView(PinnedView):
    """The view of an encrypted store; the files of its folder are to be opened with `ViewFiles`."""

    def __init__(
        self,
        layout: StoreLayout,
        work_dir: Path | None = None,
        is_cancelled: Callable[[], bool] = lambda: False,
        *,
        point_in_time: bool = False,
        salvages: bool = False,
    ) -> None:
        """Raises SourceError, too, where the store's keys cannot be had."""
        assert layout.at_rest is not None
        self._at_rest = layout.at_rest
        self._work_dir, self._is_cancelled = work_dir, is_cancelled
        self._in_memory: dict[Path, MemoryFile] = {}
        self._own_cipher = random_cipher()
        remove_memory_leftovers(work_dir)
        super().__init__(layout, work_dir, point_in_time=point_in_time, salvages=salvages)

    def close(self) -> None:
        super().close()
        for file in self._in_memory.values():
            file.close()
        self._in_memory.clear()

    def add_file(self, name: str, content: Iterable[bytes]) -> Path:
        """The file is in memory."""
        path = self.folder / name
        self._put(path, content)
        return path

    @contextmanager
    def replaying(self) -> Iterator[Path]:
        """The store's own logs are replayed here."""
        if self.has_wal:
            self._flush()
        yield self.db_dir
        self._take_in()
        self._read_state()

    def _flush(self) -> None:
        logs = {int(path.stem): path for path in sorted(self.db_dir.glob("*.log"))}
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
        with making_files(self.db_dir):
            for path in logs.values():
                path.unlink()
                keys.pop(path.name, None)
        self._put_keys(self.db_dir, keys)

    def _batches(self, path: Path, number: int) -> Iterator[bytes]:
        has_blobs = (self.db_dir / FOLDER).is_dir()
        try:
            for batch in read_batches(path, number, self.open_copy):
                yield (with_marked_indexes(batch) if has_blobs else None) or batch
        except CorruptionError as e:
            raise CorruptionError(f"{self.source / path.name}: {e}") from None

    def _take_in(self) -> None:
        """Know of files that another process has added."""
        added = take_added(self.db_dir)
        for name, iv in added.items():
            self._keys[name] = FileKey(self._own_cipher, iv)
        if added:
            self._put_keys(self.db_dir, self._keys)

    def _find_keys(
        self, manifest: NamedManifest, state: ManifestState, logs: Sequence[OpenLog]
    ) -> None:
        # Files' entries in the dictionary go after the files, so none of those that the MANIFESTs
        # name is missing if these have not changed by the time this has been done.
        self._at_rest.refresh()
        self._keys = {} if manifest.key is None else {manifest.path.name: manifest.key}
        for file in state.live_files:
            if file.name not in self.lost:
                end = max(0, file.size - _MAGIC_SIZE)
                is_plain = is_magic(self._held.read(file.name, end, _MAGIC_SIZE))
                self._find_key(self.source / file.name, file.name, "SST file", is_plain=is_plain)
        for blob in self.blob_files:
            from bkctl.store.titan.blob_file import is_blob_file  # it brings numpy

            is_plain = is_blob_file(self._blobs.held.read(blob.name, 0, _MAGIC_SIZE))
            path, name = self._blobs.folder / blob.name, f"{FOLDER}/{blob.name}"
            self._find_key(path, name, "blob file", is_plain=is_plain)
        for log in logs:
            self._find_log_key(log)

    def _find_key(self, path: Path, name: str, what: str, *, is_plain: bool) -> None:
        """Find the key of a file of the store, which has that name in the view."""
        key = self._at_rest.key_of(path)
        if key is not None:
            self._keys[name] = key
        elif not is_plain:
            raise no_entry(self._at_rest, path, what)

    def _find_log_key(self, log: OpenLog) -> None:
        """Refuse a log that is not what its entry says: it would be taken for a torn, empty one."""
        key = self._at_rest.key_of(log.path)
        head = pieces_of(log.descriptor, min(log.size, BLOCK_SIZE), key)
        begins = beginning(b"".join(head))
        is_plain = begins not in (Beginning.CUT, Beginning.DAMAGED)
        self._find_key(log.path, log.path.name, "log", is_plain=is_plain)
        if begins is Beginning.DAMAGED and not self._point_in_time:
            raise CorruptionError(
                f"{log.path}: does not begin with a log's record when decrypted: it is damaged; "
                "--recovery point-in-time takes what lies before the damage, as TiKV would"
            )

    def replace_file(self, name: str, pieces: Iterable[bytes]) -> None:
        """It is encrypted with a key of the view's own."""
        key = FileKey(self._own_cipher, new_iv())
        self.put_file(name, map(key.cipher.at(key.iv, 0).update, pieces))
        self._keys[name] = key
        self._put_keys(self.db_dir, self._keys)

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
        """Have a link to a file in memory; one that was there before gives way."""
        file = MemoryFile(chunks)
        link.unlink(missing_ok=True)
        if (before := self._in_memory.pop(link, None)) is not None:
            before.close()
        self._in_memory[link] = file
        if not file.path.exists():
            raise SourceError("an encrypted store cannot be read without /proc; mount it")
        link.symlink_to(file.path)
