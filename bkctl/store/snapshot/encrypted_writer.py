"""Add SST files to an encrypted store's snapshot, encrypted with the snapshot's own key.

The files come from the WAL, which is split into chunks that RocksDB replays one after another in
little memory:

    the store's WAL files   000021.log   | 000022.log              | 000023.log
    directory of a chunk    MANIFEST-000001 CURRENT  000021.log  000022.log (its start)
    and of the next chunk   MANIFEST-000001 CURRENT  000022.log (the rest)  000023.log

The MANIFEST lists the store's column families but no files, so nothing else from the store is
needed. WAL files keep their numbers, from which RocksDB knows which records are already flushed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count
from pathlib import Path

from msgspec import Struct, structs

from bkctl.codec.encryption.cipher import Cipher, new_iv
from bkctl.codec.log import read_blocks, write_records
from bkctl.process.folders import temp_file_errors
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.datadir.memfd import memory_folder
from bkctl.store.datadir.open_and_link import read_file_chunks
from bkctl.store.datadir.snapshot_files import open_plain, own_manifest
from bkctl.store.encryption.decrypted import FileKey
from bkctl.store.format.manifest import LiveFile, ManifestState, read_manifest
from bkctl.store.format.manifest_writer import empty_manifest, with_files
from bkctl.store.format.wal_files import matching_files

# Space reserved for RocksDB's own files.
_REPLAY_SPARE = 16 << 20
_MANIFEST = "MANIFEST-000001"


class LogPiece(Struct, frozen=True):
    """A chunk of a store's write-ahead log (WAL) that is replayed as one unit.

    It holds write batches in log order, grouped by WAL file number, with a total of `size` bytes.
    """

    batches: dict[int, list[bytes]]
    size: int

    def write(self, folder: Path, state: ManifestState) -> None:
        """Write these WAL records to the empty `folder`, as a database that RocksDB can replay.

        The database has no SST files, and has the column families of the parsed MANIFEST `state`.
        Raise OSError on failure.
        """
        (folder / _MANIFEST).write_bytes(b"".join(empty_manifest(state, max(self.batches) + 1)))
        (folder / "CURRENT").write_text(f"{_MANIFEST}\n")
        for number, batches in self.batches.items():
            with (folder / f"{number:06}.log").open("xb") as out:
                out.writelines(write_records(batches))


def log_pieces(logs: Iterable[tuple[int, Iterable[bytes]]], size: int) -> Iterator[LogPiece]:
    """Split WAL files, given as (number, write batches), into chunks of about `size` bytes.

    A chunk ends with the write batch that fills it; batches are never split.
    """
    batches: dict[int, list[bytes]] = {}
    total_size = 0
    for number, log_batches in logs:
        for batch in log_batches:
            batches.setdefault(number, []).append(batch)
            total_size += len(batch)
            if total_size >= size:
                yield LogPiece(batches, total_size)
                batches, total_size = {}, 0
    if batches:
        yield LogPiece(batches, total_size)


class EncryptedWriter:
    """Writes encrypted SST files and an updated MANIFEST into a store snapshot.

    - `db_dir`: the snapshot directory.
    - `keys`: the encryption key of each file in the snapshot, by name. It is updated in place.
    - `cipher`: the cipher that encrypts new files.
    - `state`: the snapshot's parsed MANIFEST.
    - `manifest`: the path of the store's own MANIFEST, for messages.
    """

    def __init__(
        self,
        db_dir: Path,
        keys: dict[str, FileKey],
        cipher: Cipher,
        state: ManifestState,
        manifest: Path,
    ) -> None:
        self._db_dir, self._keys, self._cipher = db_dir, keys, cipher
        self._manifest, self.state = manifest, state
        logs = (int(path.stem) for path in matching_files(db_dir, "*.log"))
        self._numbers = count(max([state.next_file, *logs]) + 1)

    def replay(
        self, piece: LogPiece, flush: Callable[[Path], None]
    ) -> tuple[tuple[LiveFile, ...], int]:
        """Replay the WAL chunk `piece` into new encrypted SST files in the store snapshot.

        `flush` is a function that makes RocksDB replay the WAL in a given directory. Return the new
        files and the last sequence number. Readers see the files only after they are passed to
        `add`.

        Raise CorruptionError if replay fails, and StorageError if memory or disk space runs out.
        """
        # The data is stored twice: as a WAL and, with record overhead, as SST files.
        needed = 5 * piece.size // 2 + _REPLAY_SPARE
        # Prefer the snapshot's parent directory, if it is on a tmpfs.
        with memory_folder(self._db_dir.parents[1], needed) as folder:
            with temp_file_errors(folder):
                piece.write(folder, self.state)
            flush(folder)
            manifest = own_manifest(folder)
            replayed = read_manifest(manifest.read_bytes(), manifest)
            files = tuple(self._encrypt_into_snapshot(folder, file) for file in replayed.live_files)
            return files, replayed.last_sequence

    def add(self, files: Sequence[LiveFile], last_sequence: int) -> None:
        """Add `files` to the snapshot's MANIFEST and mark all WAL files as no longer needed."""
        state = structs.replace(self.state, last_sequence=last_sequence)
        path = own_manifest(self._db_dir)
        with open_plain(path, self._keys.get(path.name)) as before, temp_file_errors(self._db_dir):
            blocks = read_blocks(before.read_at, before.size)
            content = with_files(blocks, self._manifest, files, state, next(self._numbers))
            path.unlink()
            key = self._keys[path.name] = write_encrypted(path, content, self._cipher)
        with open_plain(path, key) as after:
            self.state = read_manifest(read_blocks(after.read_at, after.size), self._manifest)

    def _encrypt_into_snapshot(self, folder: Path, file: LiveFile) -> LiveFile:
        """Encrypt an SST file from the tmpfs into the snapshot, under a new file number."""
        own = structs.replace(file, number=next(self._numbers))
        target = self._db_dir / own.name
        with temp_file_errors(target), FileReader(folder / file.name) as plain:
            pieces = read_file_chunks(plain.fileno(), file.size)
            self._keys[own.name] = write_encrypted(target, pieces, self._cipher)
        return own


def write_encrypted(path: Path, content: Iterable[bytes], cipher: Cipher) -> FileKey:
    """Write a new file encrypted with a fresh IV and return its key; raise OSError on failure."""
    key = FileKey(cipher, new_iv())
    context = cipher.at(key.iv, 0)
    with path.open("xb") as out:
        out.writelines(map(context.update, content))
    return key
