"""Discard all writes, so that a backup's speed can be measured without its destination."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from bkctl.storage.base import (
    ObjectInfo,
    RandomReader,
    Storage,
    changed,
    check_name,
    failure,
    folder_parts,
    not_found,
)


class NoopStorage(Storage):
    """A storage that accepts every write and stores nothing."""

    @property
    def url(self) -> str:
        """The storage URL, which is always `noop://`."""
        return "noop://"

    @property
    def discards(self) -> bool:
        """Whether the storage discards everything that is written to it, which `noop://` does."""
        return True

    def stat(self, name: str) -> ObjectInfo | None:
        """Return None, because nothing is stored here."""
        check_name(name)
        return None

    def list(self, prefix: str = "", after: str = "") -> Iterator[ObjectInfo]:
        """Yield no objects, because nothing is stored here."""
        folder_parts(prefix)
        return iter(())

    def list_folders(self, prefix: str = "") -> tuple[str, ...]:
        """Return no directories, because nothing is stored here."""
        folder_parts(prefix)
        return ()

    def list_names(self, prefix: str) -> tuple[str, ...]:
        """Return no names, because nothing is stored here."""
        return self.list_folders(prefix)

    def read(self, name: str, limit: int | None = None) -> bytes:
        """Raise NotFoundError: nothing is stored here."""
        check_name(name)
        raise not_found(self.url, name)

    def open(self, name: str) -> RandomReader:
        """Raise NotFoundError: nothing is stored here."""
        check_name(name)
        raise not_found(self.url, name)

    def write(self, name: str, data: bytes) -> None:
        """Accept a write of an object, and discard its data."""
        check_name(name)

    def create(self, name: str, data: bytes) -> None:
        """Discard `data`; the name never conflicts with an existing object."""
        check_name(name)

    def exchange(self, name: str, old: bytes, new: bytes | None) -> None:
        """Reject a conditional update with ChangedError, because this storage holds no objects."""
        check_name(name)
        raise changed(self.url, name)

    def save_file(self, name: str, path: Path) -> None:
        """Delete the local file at `path` without storing it: this storage discards all writes."""
        check_name(name)
        try:
            path.unlink()
        except OSError as e:
            what = f"{path} cannot be deleted ({e.strerror})"
            raise failure(self.url, name, what, "check the temporary directory") from e

    def delete(self, name: str) -> None:
        """Accept a deletion and do nothing, because this storage holds no objects."""
        check_name(name)
