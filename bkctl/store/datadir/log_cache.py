"""Keep the work on a stopped store's logs, for the later snapshots that the same command takes.

A rescue opens a store several times: alone, with the others, and with other options. Only the first
snapshot reads the WAL and scans the Raft log. The results outlive it in a private directory:

    bkctl-logs-…/3fa1…/     one log of one store
      RECORD                the result, encrypted with the command's own key
      000031.sst            hard links to files of the snapshot, which take no space beside it
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Raw, Struct, msgpack

from bkctl.codec.encryption.iv import IV_SIZE
from bkctl.process.folders import remove_temporary, temp_file_errors
from bkctl.store.datadir.open_and_link import reading

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

CACHE_PREFIX = "bkctl-logs-"
CACHE_VARIABLE = "_BKCTL_LOG_CACHE"
"""Names the directory that a host provides for the cache until the command ends."""
_RECORD = "RECORD"


class LogCache(Struct, frozen=True):
    """A command's private directory for the stores' logs, and the key of the files in it.

    `folder` is None until a remote store's host supplies its own directory.
    """

    folder: Path | None
    cipher: Cipher

    def entry(
        self, files: Iterable[tuple[Path, int]], settings: object, label: bytes = b""
    ) -> CacheEntry:
        """Return the entry for the log that consists of `files`, each with its open descriptor.

        Its record is valid only for the same files, unchanged, and `settings` of the same repr.
        A log has a separate entry for each `label`.
        """
        assert self.folder is not None
        found = []
        for path, descriptor in files:
            with reading(path):
                status = os.fstat(descriptor)
            found.append((path, status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns))
        name = digest([self.cipher.key, os.fsencode(found[0][0]), label]).hex()
        state = digest([ascii((found, settings)).encode()])
        return CacheEntry(self.folder / name, self.cipher, state)


class CacheEntry(Struct, frozen=True):
    """One log's part of a LogCache: a record, and the files that belong to it."""

    folder: Path
    cipher: Cipher
    state: bytes

    def find[T](self, kind: type[T]) -> T | None:
        """Return the record, or None if there is none for the log's current files."""
        with temp_file_errors(self.folder):
            try:
                stored = memoryview((self.folder / _RECORD).read_bytes())
            except FileNotFoundError:
                return None
        plain = self.cipher.at(bytes(stored[:IV_SIZE]), 0).update(stored[IV_SIZE:])
        state, record = msgpack.decode(plain, type=tuple[bytes, Raw])
        return msgpack.decode(record, type=kind) if state == self.state else None

    def link_into(self, folder: Path, names: Iterable[str]) -> None:
        """Add files that were saved with the record to `folder`."""
        with temp_file_errors(folder):
            for name in names:
                os.link(self.folder / name, folder / name)

    def save(self, record: Struct, files: Iterable[Path] = ()) -> None:
        """Replace the record and its files, which must not be changed afterwards.

        If that fails, as on a file system without hard links, the next snapshot reads the log.
        """
        iv, new = os.urandom(IV_SIZE), self.folder / f"{_RECORD}.new"
        with contextlib.suppress(OSError):
            (self.folder / _RECORD).unlink(missing_ok=True)
            remove_temporary(self.folder)
            self.folder.mkdir()
            for file in files:
                os.link(file, self.folder / file.name, follow_symlinks=False)
            with new.open("xb") as out:
                out.write(iv)
                out.write(self.cipher.at(iv, 0).update(msgpack.encode((self.state, record))))
            new.replace(self.folder / _RECORD)


def digest(pieces: Iterable[bytes]) -> bytes:
    """Return the SHA-256 digest of the concatenated `pieces`."""
    result = hashlib.sha256()
    for piece in pieces:
        result.update(piece)
    return result.digest()
