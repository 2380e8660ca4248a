"""The two dictionaries of a store that is, or was, encrypted at rest, and its files by them.

data directory/
  file.dict       how each file is encrypted   (`file_dict`)
  key.dict        the data keys, encrypted        (`key_dict`, `master_key`)
  last_tikv.toml  where the master key is
  db/ raft-engine/   the files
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
    """Where the dictionaries are, the RocksDB, and the file of the master key if one was given."""

    folder: Path
    db_dir: Path
    master_key: Path | None


class AtRest:
    """Which files of a store are encrypted, and with what; `folder` holds the dictionaries."""

    def __init__(self, folder: Path, db_dir: Path, master_key: Path | None, warn: Warn) -> None:
        """Read `file.dict`; `master_key` is the file of the key, None for the one TiKV names.

        `warn` is told of a key file that is not safe. Raises CorruptionError, SourceError.
        """
        self.place = AtRestPlace(folder, db_dir, master_key)
        config = read_tikv_config(db_dir)
        keys = MasterKeys(master_key, config, warn)
        self._files = FileDictionary(folder / FILE_DICT, keys)
        self._keys = KeyDictionary(folder / KEY_DICT, keys)
        self._finder = PathFinder(folder, db_dir, "" if config is None else config.data_dir)
        self._files.refresh()
        self.encrypts = any(True for _ in self._files.encrypted_names())

    def close(self) -> None:
        """Let the dictionary go; may be called twice."""
        self._files.close()

    @property
    def path(self) -> Path:
        """The dictionary of files, for messages."""
        return self._files.path

    def refresh(self) -> None:
        """See what a running TiKV has changed; raises CorruptionError, SourceError."""
        self._files.refresh()

    def key_of(self, path: Path) -> FileKey | None:
        """What the file was encrypted with at the last `refresh`; None where it is plain.

        Raises SourceError for a method that is not known, and for what opens no dictionary of
        keys (a wrong master key, none, one in a KMS), CorruptionError.
        """
        info = self._info(path)
        if info is None or info.method == encryptionpb_pb2.PLAINTEXT:
            return None
        cipher = self._keys.cipher(info.key_id, info.method, str(path))
        try:
            return FileKey(cipher, info.iv)
        except CorruptionError as e:
            raise CorruptionError(f"{self.path}: entry of {path}: {e}") from None

    def open(self, path: Path) -> FileReader:
        """Open any file of the store to read its plain bytes, be the store running or not.

        Raises StorageError where it cannot be opened, and as `key_of`.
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
            # Its entry goes after the file itself, which is open by now.
            if after in (before, None):
                return reader
            reader.close()
        raise SourceError(f"{path}: changed again and again while it was opened; try again")

    def read_small(self, path: Path, limit: int) -> bytes:
        """The plain bytes of a file of at most `limit` bytes.

        Raises OSError as `bkctl.process.files.small`, and as `key_of`.
        """
        self.refresh()
        key = self.key_of(path)  # an entry comes before its file
        content = read_small(path, limit)
        return content if key is None else key.crypt(content, 0)

    def _info(self, path: Path) -> encryptionpb_pb2.FileInfo | None:
        for name in self._finder.find(path, self._files.names()):
            info = self._files.get(name)
            if info is not None:
                return info
        return None


# Finds a store's files in its dictionary, which has them by their paths as TiKV saw them.
#
#     in the dictionary      /var/lib/tikv/db/000012.sst      or db/000012.sst
#     on this machine        /mnt/copy/tikv/db/000012.sst     the directory was moved, or mounted
#
# A file counts as that of the very same path if there is one. Otherwise its path in the data
# directory is what tells: `db/000012.sst` belongs to the one `…/db` of which the dictionary has
# files. A file elsewhere (logs in a directory of their own) is told by its name.

_DB_FOLDER = "db"


class PathFinder:
    """Finds paths among those of a dictionary."""

    def __init__(self, data_dir: Path, db_dir: Path, told_data_dir: str) -> None:
        """`db_dir` is the RocksDB in `data_dir`; `told_data_dir` where TiKV says that this was.

        They are the same where somebody put the dictionary beside the RocksDB's own files.
        """
        self._data_dir = os.path.realpath(data_dir)
        self._db_dir = os.path.realpath(db_dir)
        self._told = told_data_dir
        self._roots: dict[str, str] = {}
        self._real_folders: dict[Path, str] = {}

    def find(self, path: Path, names: Iterable[str]) -> list[str]:
        """The paths under which a dictionary of `names` may have the file, the likeliest first.

        Raises SourceError where that is ambiguous.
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
                f"{path}: file.dict knows {len(alike)} files of that name, like {alike[0]} and "
                f"{alike[1]}; put it where TiKV had it"
            )
        return [real, *alike]

    def _inside(self, real: str) -> str | None:
        """The path within the data directory as TiKV saw it; None for a file elsewhere."""
        # First: the folder may be a link, or be the data directory itself.
        if real.startswith(f"{self._db_dir}/"):
            at = os.path.relpath(self._db_dir, self._data_dir)
            folder = _DB_FOLDER if at == "." or at.startswith("..") else at
            return folder + real[len(self._db_dir) :]
        if real.startswith(f"{self._data_dir}/"):
            return real[len(self._data_dir) + 1 :]
        return None

    def _find_root(self, folder: str, names: Iterable[str]) -> str | None:
        """What comes before the data directory's `folder` in names; None where no name has it."""
        if folder not in self._roots:
            inside = re.compile(f"(|.*/){re.escape(folder)}/[^/]+", re.DOTALL)
            roots = {match.group(1) for name in names if (match := inside.fullmatch(name))}
            for likely in (self._data_dir, self._told):
                if f"{likely}/" in roots:
                    roots = {f"{likely}/"}
            if not roots:
                return None
            if len(roots) > 1:
                first, second = (root.removesuffix("/") or root for root in sorted(roots)[:2])
                raise SourceError(
                    f"{self._data_dir}: file.dict knows a {folder} of several data directories "
                    f"({first}, {second}); put the directory where TiKV had it"
                )
            self._roots[folder] = roots.pop()
        return self._roots[folder]
