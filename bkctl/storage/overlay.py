"""Show a local directory as one more top-level directory of a storage, without writing to it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.storage.base import ObjectInfo, RandomReader, Storage
from bkctl.storage.scratch import TRAILER_SIZE, ScratchReader
from bkctl.storage.wrapping import WrappedStorage

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


class OverlayStorage(WrappedStorage):
    """A storage for reading that adds the directory `name` of `holder` to the storage `inner`.

    A listing of the root omits the objects in the added directory, because the root can itself be a
    backup, to which those objects do not belong. With `cipher`, they are decrypted as
    `bkctl.storage.scratch` describes. `make` gets the holder and an object's name, and returns the
    content if the stored object is only a placeholder.
    """

    def __init__(
        self,
        inner: Storage,
        holder: Storage,
        name: str,
        cipher: Cipher | None,
        make: Callable[[Storage, str], RandomReader | None],
    ) -> None:
        super().__init__(inner)
        self._make = make
        self._name, self._local = name, holder if cipher is None else _Decrypted(holder, cipher)

    def _holder(self, name: str) -> Storage:
        return self._local if name.partition("/")[0] == self._name else self._inner

    def _made(self, name: str) -> RandomReader | None:
        return self._make(self._local, name) if self._holder(name) is self._local else None

    def is_overlay(self, folder: str) -> bool:
        return folder == self._name

    def stat(self, name: str) -> ObjectInfo | None:
        return self._holder(name).stat(name)

    def list(self, prefix: str = "", after: str = "") -> Iterator[ObjectInfo]:
        return self._holder(prefix).list(prefix, after)

    def list_folders(self, prefix: str = "") -> tuple[str, ...]:
        found = self._holder(prefix).list_folders(prefix)
        return found if prefix else tuple(sorted({*found, self._name}))

    def list_names(self, prefix: str) -> tuple[str, ...]:
        found = self._holder(prefix).list_names(prefix)
        return found if prefix else tuple(sorted({*found, self._name}))

    def read(self, name: str, limit: int | None = None) -> bytes:
        if (made := self._made(name)) is not None:
            return made.read_at(0, made.size)
        return self._holder(name).read(name, limit)

    def open(self, name: str) -> RandomReader:
        return self._made(name) or self._holder(name).open(name)

    def open_end(self, name: str, length: int, size: int = 0) -> RandomReader:
        return self._made(name) or self._holder(name).open_end(name, length, size)

    def close(self) -> None:
        self._local.close()
        super().close()


class _Decrypted(WrappedStorage):
    """A storage for reading that shows the contents of encrypted temporary files."""

    def __init__(self, inner: Storage, cipher: Cipher) -> None:
        super().__init__(inner)
        self._cipher = cipher

    def stat(self, name: str) -> ObjectInfo | None:
        info = self._inner.stat(name)
        return info and _without_trailer(info)

    def list(self, prefix: str = "", after: str = "") -> Iterator[ObjectInfo]:
        return map(_without_trailer, self._inner.list(prefix, after))

    def read(self, name: str, limit: int | None = None) -> bytes:
        stored = self._inner.read(name, None if limit is None else limit + TRAILER_SIZE)
        return self._cipher.at(stored[-TRAILER_SIZE:], 0).update(stored[:-TRAILER_SIZE])

    def open(self, name: str) -> RandomReader:
        return ScratchReader(self._inner.open(name), self._cipher)

    def open_end(self, name: str, length: int, size: int = 0) -> RandomReader:
        return self.open(name)


def _without_trailer(info: ObjectInfo) -> ObjectInfo:
    return replace(info, size=info.size - TRAILER_SIZE)
