"""Read a store file through a descriptor that is already open, so that it may be deleted."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.sst.format.file_reader import Pread
from bkctl.store.datadir.open_and_link import reading

if TYPE_CHECKING:
    from bkctl.store.encryption.decrypted import FileKey


class OpenFile(Struct, frozen=True):
    """The first `size` bytes of the open file `path`, which are decrypted with `key`, if any."""

    path: Path
    descriptor: int
    size: int
    key: FileKey | None
    pread: Pread

    def read_at(self, offset: int, length: int) -> bytes:
        """Return `length` bytes at `offset`, fewer at the end; raise SourceError on failure."""
        length, data = min(length, self.size - offset), b""
        with reading(self.path):
            while len(data) < length and (
                more := self.pread(self.descriptor, length - len(data), offset + len(data))
            ):
                data += more
        return data if self.key is None else self.key.crypt(data, offset)
