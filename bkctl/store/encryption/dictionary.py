"""Look up the encryption keys of a store's files in TiKV's file and key dictionaries.

data directory/
  file.dict          how each file is encrypted   (`file_dict`)
  key.dict           the encrypted data keys      (`key_dict`, `master_key`)
  last_tikv.toml     the location of the master key
  db/ raft-engine/   the encrypted files
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from pathlib import Path

from msgspec import Struct

from bkctl.codec.proto import encryptionpb_pb2
from bkctl.errors import CorruptionError, SourceError
from bkctl.process.files.small import read_small
from bkctl.sst.format.file_reader import FileReader
from bkctl.store.datadir.snapshot_files import open_plain
from bkctl.store.datadir.tikv_config import read_tikv_config
from bkctl.store.encryption.decrypted import FileKey
from bkctl.store.encryption.file_dict import FILE_DICT, FileDictionary
from bkctl.store.encryption.key_dict import KEY_DICT, KeyDictionary
from bkctl.store.encryption.master_key import MasterKeys, Warn

_ATTEMPTS = 20


class AtRestPlace(Struct, frozen=True):
    """The paths needed to decrypt a store that is encrypted at rest.

    - `folder`: the directory with TiKV's `file.dict` and `key.dict`.
    - `db_dir`: the RocksDB directory.
    - `master_key`: the master key file that the user specified, if any.
    - `salvages`: whether `file.dict` and TiKV's configuration may be corrupt.
    """

    folder: Path
    db_dir: Path
    master_key: Path | None
    salvages: bool = False


class AtRest:
    """Finds the encryption key of each file in a TiKV store that is encrypted at rest.

    The keys come from TiKV's `file.dict` and `key.dict`, which are in the directory `folder`.
    """

    def __init__(
        self,
        folder: Path,
        db_dir: Path,
        master_key: Path | None,
        warn: Warn,
        *,
        repairs: list[str] | None = None,
    ) -> None:
        """Read TiKV's list of encrypted files, `file.dict`, from the directory `folder`.

        `db_dir` is the RocksDB directory. `master_key` is the master key file, or None to use the
        one in TiKV's configuration. `warn` is called if a key file has unsafe permissions. Raise
        CorruptionError or SourceError if `file.dict` cannot be read. If the list `repairs` is
        given, corruption is worked around where possible, and described in that list.
        """
        self.place = AtRestPlace(folder, db_dir, master_key, salvages=repairs is not None)
        config = read_tikv_config(db_dir, repairs)
        keys = MasterKeys(master_key, config, warn)
        self._files = FileDictionary(folder / FILE_DICT, keys, repairs)
        self._keys = KeyDictionary(folder / KEY_DICT, keys)
        self._finder = PathFinder(folder, db_dir, "" if config is None else config.data_dir)
        self._files.refresh()
        self.encrypts = any(True for _ in self._files.encrypted_names())

    def close(self) -> None:
        """Close the file dictionary; safe to call twice."""
        self._files.close()

    @property
    def path(self) -> Path:
        """The path of `file.dict`, for messages."""
        return self._files.path

    @property
    def is_salvaged(self) -> bool:
        """Whether `file.dict` is corrupt, so that entries may be missing or wrong."""
        return self._files.is_salvaged

    def refresh(self) -> None:
        """Load the changes that a running TiKV has made to `file.dict`.

        Raise CorruptionError or SourceError if it cannot be read.
        """
        self._files.refresh()

    def key_of(self, path: Path) -> FileKey | None:
        """Return the encryption key of a store file, or None if the file is not encrypted.

        The answer reflects `file.dict` as of the last `refresh`. Raise SourceError if the
        encryption method is unknown or the master key is wrong or missing. Raise
        CorruptionError if an encryption dictionary is corrupt.
        """
        info = self._info(path)
        if info is None or info.method == encryptionpb_pb2.PLAINTEXT:
            return None
        cipher = self._keys.cipher(info.key_id, info.method, str(path))
        try:
            return FileKey(cipher, info.iv)
        except CorruptionError as e:
            raise CorruptionError(
                f"{self.path}: the file dictionary has an invalid entry for {path}: {e}"
            ) from None

    def open(self, path: Path) -> FileReader:
        """Open a file of a running or stopped store to read its decrypted contents.

        Raise StorageError if it cannot be opened, and the errors of `key_of`.
        """
        for _ in range(_ATTEMPTS):
            self.refresh()
            before = self.key_of(path)
            reader = open_plain(path, before)
            try:
                self.refresh()
                after = self.key_of(path)
            except BaseException:
                reader.close()
                raise
            # TiKV removes the entry only after the file, which is already open here.
            if after in (before, None):
                return reader
            reader.close()
        raise SourceError(
            f"{path}: cannot open the file: its encryption key kept changing; try again"
        )

    def read_small(self, path: Path, limit: int) -> bytes:
        """Return the decrypted contents of a file of at most `limit` bytes.

        Raise OSError if it cannot be read or is too large, and the errors of `key_of`.
        """
        self.refresh()
        key = self.key_of(path)  # TiKV adds the entry before it creates the file
        content = read_small(path, limit)
        return content if key is None else key.crypt(content, 0)

    def _info(self, path: Path) -> encryptionpb_pb2.FileInfo | None:
        for name in self._finder.find(path, self._files.names()):
            info = self._files.get(name)
            if info is not None:
                return info
        return None


# The dictionary lists files by their paths as TiKV saw them, which may differ from the local paths.
#
#     in the dictionary      /var/lib/tikv/db/000012.sst      or db/000012.sst
#     on this machine        /mnt/copy/tikv/db/000012.sst     the directory was moved, or mounted
#
# An entry with the identical path is preferred. Otherwise the path relative to the data directory
# is used: `db/000012.sst` is looked up under the only `…/db` that has entries in the dictionary.
# A file outside the data directory (such as a WAL in its own directory) is matched by file name.

_DB_FOLDER = "db"


class PathFinder:
    """Maps the local path of a store's file to its path in TiKV's file dictionary."""

    def __init__(self, data_dir: Path, db_dir: Path, configured_data_dir: str) -> None:
        """Prepare to translate local file paths to the paths that TiKV recorded in `file.dict`.

        - `data_dir`: the local directory with the encryption dictionaries. It equals `db_dir` if
          they were copied into the RocksDB directory.
        - `db_dir`: the local RocksDB directory.
        - `configured_data_dir`: the data directory in TiKV's configuration, or "" if unknown.
        """
        self._data_dir = os.path.realpath(data_dir)
        self._db_dir = os.path.realpath(db_dir)
        self._configured_data_dir = configured_data_dir
        self._roots: dict[str, str] = {}
        self._real_folders: dict[Path, str] = {}

    def find(self, path: Path, names: Iterable[str]) -> list[str]:
        """Return the paths under which TiKV's file dictionary may list the local file `path`.

        `names` are all paths in the dictionary. The most likely path is returned first. Raise
        SourceError if the match is ambiguous.
        """
        folder = path.parent
        if folder not in self._real_folders:
            self._real_folders[folder] = os.path.realpath(folder)
        real = f"{self._real_folders[folder]}/{path.name}"
        inside = self._inside(real)
        if inside is not None:
            root = self._find_root(inside.partition("/")[0], names)
            seen = real if root is None else root + inside
            return list(dict.fromkeys((real, seen)))
        named = f"/{path.name}"
        alike = [name for name in names if name.endswith(named)]
        if real in alike:
            return [real]
        if len(alike) > 1:
            raise SourceError(
                f"{path}: cannot determine the file's encryption key: file.dict lists "
                f"{len(alike)} files of that name, such as {alike[0]} and {alike[1]}; move the "
                "file to the path that TiKV used"
            )
        return [real, *alike]

    def _inside(self, real: str) -> str | None:
        """Return the symlink-free path `real` relative to TiKV's data directory.

        An example result is `db/000012.sst`.

        Return None if the path is in neither the data directory nor the RocksDB directory.
        """
        # Checked first: the RocksDB directory may be a symlink, or the data directory itself.
        if real.startswith(f"{self._db_dir}/"):
            at = os.path.relpath(self._db_dir, self._data_dir)
            folder = _DB_FOLDER if at == "." or at.startswith("..") else at
            return folder + real[len(self._db_dir) :]
        if real.startswith(f"{self._data_dir}/"):
            return real[len(self._data_dir) + 1 :]
        return None

    def _find_root(self, folder: str, names: Iterable[str]) -> str | None:
        """Return the path that TiKV used for its data directory, inferred from `file.dict`.

        `names` are the file paths in `file.dict`, and `folder` is a subdirectory name. For the path
        `/var/tikv/db/000012.sst` and the folder `db`, return `/var/tikv/`. Return None if no file
        is listed directly in such a subdirectory. Raise SourceError if several paths are possible.
        """
        if folder not in self._roots:
            inside = re.compile(f"(|.*/){re.escape(folder)}/[^/]+", re.DOTALL)
            roots = {match.group(1) for name in names if (match := inside.fullmatch(name))}
            for likely in (self._data_dir, self._configured_data_dir):
                if f"{likely}/" in roots:
                    roots = {f"{likely}/"}
            if not roots:
                return None
            if len(roots) > 1:
                first, second = (root.removesuffix("/") or root for root in sorted(roots)[:2])
                raise SourceError(
                    f"{self._data_dir}: cannot match files to their encryption keys: file.dict "
                    f"lists {folder}/ under several data directories ({first}, {second}); move "
                    "the data directory to the path that TiKV used"
                )
            self._roots[folder] = roots.pop()
        return self._roots[folder]
