"""Open the files of a store snapshot, decrypting those that are encrypted at rest.

    snapshot/db/
      000014.sst        link to an unchanged file of the store
      000031.sst        a file created for the snapshot, encrypted with the snapshot's own key
      MANIFEST-000005   a copy, encrypted as in the store or with the snapshot's own key
      KEYS              link to a memfd with the key and IV of each file above
      ADDED             IVs of files added by another process that are not yet in KEYS

Only a snapshot of an encrypted store has KEYS (`bkctl.store.encryption.snapshot_keys`). KEYS is in
the memory of the process that created the snapshot. Workers read it through /proc, and it
disappears with that process.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.errors import StorageError
from bkctl.process.files.reads import exists, is_symlink, retried_pread
from bkctl.sst.format.file_reader import FileReader, Pread
from bkctl.store.datadir.read_policy import UNRESTRICTED, begin_reading
from bkctl.store.datadir.released_files import guarded_folder, is_revoked, released_error

if TYPE_CHECKING:
    from bkctl.store.encryption.decrypted import FileKey

KEYS = "KEYS"
OWN = "OWN"
"""The entry in KEYS for the key that encrypts the snapshot's new files."""
_ADDED = "ADDED"


def own_manifest(db_dir: Path) -> Path:
    """Return the path of a store snapshot's MANIFEST; raise OSError if the snapshot is gone."""
    return db_dir / (db_dir / "CURRENT").read_text().strip()


def open_plain(path: Path, key: FileKey | None = None) -> FileReader:
    """Open a file for reading, decrypting with `key` if given; raise StorageError on failure.

    A snapshot's SST and blob files are read as its `ReadPolicy` requires. Its other files are
    copies, which were counted when they were made. Opening or reading a file that the snapshot has
    released raises LowSpaceError.
    """
    if path.suffix not in (".sst", ".blob"):
        return _open(path, key, retried_pread)
    reads, folder = begin_reading(path.parent), guarded_folder(path.parent)
    pread = retried_pread if reads is UNRESTRICTED else reads.pread
    if folder is None:
        return _open(path, key, pread)
    try:
        reader = _open(path, key, partial(_pread_unless_released, pread, folder))
    except StorageError:
        if is_revoked(path):
            raise released_error(folder) from None
        raise
    if not reader.size and is_revoked(reader.fileno()):
        reader.close()
        raise released_error(folder)
    return reader


def _pread_unless_released(
    pread: Pread, folder: Path, descriptor: int, length: int, offset: int
) -> bytes:
    try:
        data = pread(descriptor, length, offset)
    except OSError:
        if is_revoked(descriptor):
            raise released_error(folder) from None
        raise
    if len(data) < length and is_revoked(descriptor):
        raise released_error(folder)
    return data


def _open(path: Path, key: FileKey | None, pread: Pread) -> FileReader:
    if key is None:
        return FileReader(path, pread)
    from bkctl.store.encryption.decrypted import DecryptedFile

    return DecryptedFile(path, key, pread)


def is_encrypted_snapshot(db_dir: Path) -> bool:
    """Return whether a store snapshot is encrypted, in which case RocksDB cannot open it."""
    return is_symlink(db_dir / KEYS)


def note_added(db_dir: Path, ivs: Mapping[str, bytes]) -> None:
    """Record the initialization vectors (IVs) of encrypted files added to a store snapshot.

    The process that owns the snapshot reads them with `take_added`, so that it can decrypt the
    files.
    """
    lines = (f"{name} {iv.hex()}\n" for name, iv in ivs.items())
    (db_dir / _ADDED).write_text("".join(lines))


def take_added(db_dir: Path) -> dict[str, bytes]:
    """Return the initialization vectors (IVs) that `note_added` saved in `db_dir`, by file name.

    They are needed to decrypt the files that another process has added to this store snapshot. The
    saved list is deleted, so each file is returned only once.
    """
    path = db_dir / _ADDED
    if not exists(path):
        return {}
    lines = path.read_text().splitlines()
    path.unlink()
    return {name: bytes.fromhex(iv) for name, iv in (line.split(" ") for line in lines)}


class SnapshotFiles:
    """Opens the files of a store snapshot, decrypting those that are encrypted.

    `keys` maps the name of each encrypted file to its encryption key.
    """

    def __init__(self, db_dir: Path) -> None:
        """Load the encryption keys of the store snapshot in `db_dir`, if the snapshot is encrypted.

        Raise OSError if the snapshot has been deleted.
        """
        self._db_dir = db_dir
        self.keys: dict[str, FileKey] = {}
        if is_encrypted_snapshot(db_dir):
            from bkctl.store.encryption.snapshot_keys import decode_keys

            self.keys = decode_keys((db_dir / KEYS).read_bytes())

    def open(self, name: str) -> FileReader:
        """Open a file to read its decrypted contents; raise StorageError on failure."""
        return open_plain(self._db_dir / name, self.keys.get(name))
