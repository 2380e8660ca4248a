"""Decrypt a staged file in memory, to upload it without writing plaintext to the local disk."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from bkctl.codec.encryption.cipher import Cipher
from bkctl.errors import StorageError
from bkctl.sst.write.writer import FinishedSst
from bkctl.store.datadir.memfd import MemoryFile

_CHUNK = 1 << 20


class DecryptedBackupFile:
    """A context manager that decrypts a staged backup file into memory, readable at `path`."""

    def __init__(self, staged: FinishedSst, staging_cipher: Cipher) -> None:
        """Decrypt the file `staged`; raise StorageError if it cannot be read."""
        self._digest = hashlib.sha256()
        self._memory = MemoryFile(self._plain(staged, staging_cipher))
        self.path = staged.path.with_name(f"{staged.path.name}.plain")
        self.sha256 = self._digest.digest()

    def __enter__(self) -> DecryptedBackupFile:
        self.path.unlink(missing_ok=True)
        self.path.symlink_to(self._memory.path)
        return self

    def __exit__(self, *error: object) -> None:
        self.path.unlink(missing_ok=True)
        self._memory.close()

    def _plain(self, staged: FinishedSst, staging_cipher: Cipher) -> Iterator[bytes]:
        context = staging_cipher.at(staged.cipher_iv, 0)
        try:
            with staged.path.open("rb", buffering=0) as file:
                while stored := file.read(_CHUNK):
                    plain = context.update(stored)
                    self._digest.update(plain)
                    yield plain
        except OSError as e:
            raise StorageError(
                f"{staged.path}: cannot read the temporary copy of a backup file ({e.strerror}); "
                "check --work-dir or TMPDIR, and run the command again"
            ) from None
