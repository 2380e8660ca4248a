"""Show a local directory as one more top-level directory of a storage, without writing to it."""

from __future__ import annotations

from collections.abc import Iterator

from bkctl.storage.base import ObjectInfo, RandomReader, Storage
from bkctl.storage.wrapping import WrappedStorage


class OverlayStorage(WrappedStorage):
    """A storage for reading that adds the directory `name` of `holder` to the storage `inner`.

    A listing of the root omits the objects in the added directory, because the root can itself be a
    backup, to which those objects do not belong.
    """

    def __init__(self, inner: Storage, holder: Storage, name: str) -> None:
        super().__init__(inner)
        self._name, self._local = name, holder

    def _holder(self, name: str) -> Storage:
        return self._local if name.partition("/")[0] == self._name else self._inner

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
        return self._holder(name).read(name, limit)

    def open(self, name: str) -> RandomReader:
        return self._holder(name).open(name)

    def open_end(self, name: str, length: int, size: int = 0) -> RandomReader:
        return self._holder(name).open_end(name, length, size)

    def close(self) -> None:
        self._local.close()
        super().close()
