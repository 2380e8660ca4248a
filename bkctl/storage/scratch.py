"""Write and read temporary files that are encrypted with a key that is never saved.

A command that was given encrypted data keeps it in such files, so a killed run leaves nothing
readable. A file is its content in counter mode, followed by its random initialization vector (IV).
The key reaches workers with their jobs. If it is None, a file is its plain content.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from bkctl.process.folders import temp_file_errors
from bkctl.sst.format.file_reader import FileReader
from bkctl.storage.base import RandomReader

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

TRAILER_SIZE = 16
"""The number of bytes by which an encrypted file is longer than its content."""


def scratch_cipher(is_needed: bool) -> Cipher | None:
    """Return a new key for temporary files if one `is_needed`."""
    if not is_needed:
        return None
    from bkctl.codec.encryption.cipher import random_cipher  # slow to load

    return random_cipher()


class ScratchReader(RandomReader):
    """Reads the content of the temporary file `stored`, which it closes at the end."""

    def __init__(self, stored: RandomReader | FileReader, cipher: Cipher | None) -> None:
        self._stored, self._cipher, self._size, self._iv = stored, cipher, stored.size, b""
        if cipher is not None:
            with ExitStack() as on_failure:
                on_failure.callback(stored.close)
                self._size -= TRAILER_SIZE
                self._iv = stored.read_at(self._size, TRAILER_SIZE)
                on_failure.pop_all()

    @property
    def size(self) -> int:
        """The content's length in bytes."""
        return self._size

    def read_at(self, offset: int, length: int) -> bytes:
        data = self._stored.read_at(offset, self._available(offset, length))
        return data if self._cipher is None else self._cipher.at(self._iv, offset).update(data)

    def close(self) -> None:
        self._stored.close()


def open_scratch(path: Path, cipher: Cipher | None) -> ScratchReader:
    """Open a temporary file for reading; raise StorageError on failure."""
    return ScratchReader(FileReader(path), cipher)


def read_scratch(path: Path, cipher: Cipher | None) -> bytes:
    """Return the content of a temporary file."""
    with open_scratch(path, cipher) as reader:
        return reader.read_at(0, reader.size)


@contextmanager
def creating_scratch(path: Path, cipher: Cipher | None) -> Iterator[Callable[[bytes], object]]:
    """Create a temporary file, and yield a function that appends to it. Both can raise OSError."""
    with path.open("wb") as file:
        if cipher is None:
            yield file.write
            return
        iv, context = cipher.begin_file()
        yield lambda data: file.write(context.update(data))
        file.write(iv)


def write_scratch(path: Path, content: bytes, cipher: Cipher | None) -> None:
    """Create a temporary file with this `content`; raise OSError on failure."""
    with creating_scratch(path, cipher) as write:
        write(content)


def append_iv(path: Path, iv: bytes) -> None:
    """Complete a temporary file that an `SstWriter` has written; `iv` is empty for plaintext."""
    if iv:
        with temp_file_errors(path.parent), path.open("ab") as file:
            file.write(iv)
