"""Provide the base class for storage wrappers, which route operations through `call`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from bkctl.storage.base import ObjectInfo, RandomReader, Storage


class WrappedStorage(Storage):
    """A storage that delegates to another. Subclasses override `call` to intercept operations."""

    def __init__(self, inner: Storage) -> None:
        self._inner = inner
        self.meta_cipher, self.salvages_reports = inner.meta_cipher, inner.salvages_reports

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._inner!r})"

    def call[T](
        self, operation: str, attempt: Callable[[], T], *, sent: int = 0, calls: int = 1
    ) -> T:
        """Run one operation on the wrapped storage, and return its result.

        Subclasses override this method to add retries or statistics.

          operation  the operation's name, such as "save_file"
          attempt    a function that performs the operation once
          sent       the number of bytes that the operation sends
          calls      the number of storage calls that the operation makes
        """
        del operation, sent, calls
        return attempt()

    @property
    def url(self) -> str:
        return self._inner.url

    @property
    def discards(self) -> bool:
        return self._inner.discards

    @property
    def retention_seconds(self) -> float:
        return self._inner.retention_seconds

    def is_overlay(self, folder: str) -> bool:
        return self._inner.is_overlay(folder)

    def is_br_snapshot(self, folder: str) -> bool:
        return self._inner.is_br_snapshot(folder)

    def stat(self, name: str) -> ObjectInfo | None:
        return self.call("stat", lambda: self._inner.stat(name))

    def list(self, prefix: str = "", after: str = "") -> Iterator[ObjectInfo]:
        return self._inner.list(prefix, after)

    def list_folders(self, prefix: str = "") -> tuple[str, ...]:
        return self.call("list_folders", lambda: self._inner.list_folders(prefix))

    def list_names(self, prefix: str) -> tuple[str, ...]:
        # The service gets the same request as for `list_folders`, so it is counted as one.
        return self.call("list_folders", lambda: self._inner.list_names(prefix))

    def read(self, name: str, limit: int | None = None) -> bytes:
        return self.call("read", lambda: self._inner.read(name, limit))

    def open(self, name: str) -> RandomReader:
        return _WrappedReader(self, self.call("open", lambda: self._inner.open(name)))

    def open_end(self, name: str, length: int, size: int = 0) -> RandomReader:
        opened = self.call("open", lambda: self._inner.open_end(name, length, size))
        return _WrappedReader(self, opened)

    def report_downloads(self, on_download: Callable[[int], None]) -> bool:
        return self._inner.report_downloads(on_download)

    def write(self, name: str, data: bytes) -> None:
        self.call("write", lambda: self._inner.write(name, data), sent=len(data))

    def create(self, name: str, data: bytes) -> None:
        self.call("create", lambda: self._inner.create(name, data), sent=len(data))

    def create_retained(self, name: str, data: bytes) -> None:
        self.call("create", lambda: self._inner.create_retained(name, data), sent=len(data))

    def retain(self, name: str) -> None:
        self.call("retain", lambda: self._inner.retain(name))

    def is_retained(self, name: str, until: float) -> bool:
        return self.call("stat", lambda: self._inner.is_retained(name, until))

    def extend_retention(self, name: str, until: float) -> None:
        self.call("retain", lambda: self._inner.extend_retention(name, until))

    def exchange(self, name: str, old: bytes, new: bytes | None) -> None:
        self.call("exchange", lambda: self._inner.exchange(name, old, new), sent=len(new or b""))

    def save_file(self, name: str, path: Path) -> None:
        self.call("save_file", lambda: self._inner.save_file(name, path), sent=_file_size(path))

    def save_files(self, folder: str, files: Mapping[str, Path]) -> None:
        size = sum(map(_file_size, files.values()))
        save = self._inner.save_files
        self.call("save_file", lambda: save(folder, files), sent=size, calls=len(files))

    def staging_dir(self, backup_name: str) -> Path | None:
        return self._inner.staging_dir(backup_name)

    def discard_staging(self, backup_name: str) -> None:
        self.call("discard_staging", lambda: self._inner.discard_staging(backup_name))

    def delete(self, name: str) -> None:
        self.call("delete", lambda: self._inner.delete(name))

    def link_target(self, name: str) -> str:
        return self._inner.link_target(name)

    def remove_folder(self, name: str) -> None:
        self.call("delete", lambda: self._inner.remove_folder(name))

    def close(self) -> None:
        self._inner.close()


class _WrappedReader(RandomReader):
    def __init__(self, storage: WrappedStorage, inner: RandomReader) -> None:
        self._storage, self._inner = storage, inner

    @property
    def size(self) -> int:
        return self._inner.size

    @property
    def crc32c(self) -> int | None:
        return self._inner.crc32c

    def read_at(self, offset: int, length: int) -> bytes:
        return self._storage.call("read_at", lambda: self._inner.read_at(offset, length))

    def expect(self, start: int, stop: int) -> None:
        self._inner.expect(start, stop)

    def release(self) -> None:
        self._inner.release()

    def close(self) -> None:
        self._inner.close()


def _file_size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0  # the inner storage reports the error
