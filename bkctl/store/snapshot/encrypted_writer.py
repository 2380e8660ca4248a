"""Adds files of a view's own to a view of an encrypted store, encrypted with the view's own key.

What is to be in them are write-ahead logs, cut into pieces that RocksDB can replay in little
memory, one after the other:

    logs of the store       000021.log   | 000022.log              | 000023.log
    folder of one piece     MANIFEST-000001 CURRENT  000021.log  000022.log (its beginning)
    and of the next         MANIFEST-000001 CURRENT  000022.log (the rest)  000023.log

The MANIFEST has the store's column families and no file, so that nothing else of the store is
needed. Logs keep their numbers: by these RocksDB knows what of a log some family has in files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count
from pathlib import Path

from msgspec import Struct, structs

from bkctl.codec.cipher import Cipher, new_iv
from bkctl.codec.log import read_blocks, write_records
from bkctl.process.folders import making_files
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.datadir.memfd import memory_folder
from bkctl.store.datadir.open_and_link import pieces_of
from bkctl.store.datadir.snapshot_files import open_plain, own_manifest
from bkctl.store.encryption.decrypted import FileKey
from bkctl.store.format.manifest import LiveFile, ManifestState, read_manifest
from bkctl.store.format.manifest_writer import of_families, with_files

# What RocksDB sets aside for its own files.
_REPLAY_SPARE = 16 << 20
_MANIFEST = "MANIFEST-000001"


class LogPiece(Struct, frozen=True):
    """Write batches by the numbers of their logs, in order; `size` bytes of them."""

    batches: dict[int, list[bytes]]
    size: int

    def write(self, folder: Path, state: ManifestState) -> None:
        """Make it a RocksDB, with the families of `state`, in an empty folder; OSError."""
        (folder / _MANIFEST).write_bytes(b"".join(of_families(state, max(self.batches) + 1)))
        (folder / "CURRENT").write_text(f"{_MANIFEST}\n")
        for number, batches in self.batches.items():
            with (folder / f"{number:06}.log").open("xb") as out:
                out.writelines(write_records(batches))


def log_pieces(logs: Iterable[tuple[int, Iterable[bytes]]], size: int) -> Iterator[LogPiece]:
    """Cut logs, each with its number and its batches, into pieces of `size` bytes or a little more.

    A piece ends with the batch that fills it; no batch is split.
    """
    batches: dict[int, list[bytes]] = {}
    so_far = 0
    for number, of_log in logs:
        for batch in of_log:
            batches.setdefault(number, []).append(batch)
            so_far += len(batch)
            if so_far >= size:
                yield LogPiece(batches, so_far)
                batches, so_far = {}, 0
    if batches:
        yield LogPiece(batches, so_far)


class EncryptedWriter:
    """Writes into the folder of a view.

    `keys` are those of its files, and are kept up to date; `cipher` encrypts new files. `manifest`
    is the store's MANIFEST, for messages; `state` tells what is in the view.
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
        logs = (int(path.stem) for path in db_dir.glob("*.log"))
        self._numbers = count(max([*state.known_numbers, *logs]) + 1)

    def replay(
        self, piece: LogPiece, flush: Callable[[Path], None]
    ) -> tuple[tuple[LiveFile, ...], int]:
        """Replay a piece of the logs into new files; give those, and its last sequence number.

        `flush` has RocksDB replay what is in a folder. They count once they are added (`add`).
        Raises CorruptionError where RocksDB cannot, StorageError where there is no memory or room.
        """
        # Once as a log, and once, with what frames the records, as files.
        needed = 5 * piece.size // 2 + _REPLAY_SPARE
        # Beside the view, if that is in memory.
        with memory_folder(self._db_dir.parents[1], needed) as folder:
            with making_files(folder):
                piece.write(folder, self.state)
            flush(folder)
            manifest = own_manifest(folder)
            made = read_manifest(manifest.read_bytes(), manifest)
            files = tuple(self._take_over(folder, file) for file in made.live_files)
            return files, made.last_sequence

    def add(self, files: Sequence[LiveFile], last_sequence: int) -> None:
        """Have the view's MANIFEST tell of these files, too, and need no log any more."""
        state = structs.replace(self.state, last_sequence=last_sequence)
        path = own_manifest(self._db_dir)
        with open_plain(path, self._keys.get(path.name)) as before, making_files(self._db_dir):
            blocks = read_blocks(before.read_at, before.size)
            content = with_files(blocks, self._manifest, files, state, next(self._numbers))
            path.unlink()
            key = self._keys[path.name] = write_encrypted(path, content, self._cipher)
        with open_plain(path, key) as after:
            self.state = read_manifest(read_blocks(after.read_at, after.size), self._manifest)

    def _take_over(self, folder: Path, file: LiveFile) -> LiveFile:
        """Encrypt a file on its way out of memory."""
        own = structs.replace(file, number=next(self._numbers))
        target = self._db_dir / own.name
        with making_files(target), FileReader(folder / file.name) as plain:
            pieces = pieces_of(plain.fileno(), file.size)
            self._keys[own.name] = write_encrypted(target, pieces, self._cipher)
        return own


def write_encrypted(path: Path, content: Iterable[bytes], cipher: Cipher) -> FileKey:
    """Write a new file, encrypted with an IV of its own; OSError."""
    key = FileKey(cipher, new_iv())
    context = cipher.at(key.iv, 0)
    with path.open("xb") as out:
        out.writelines(map(context.update, content))
    return key
