"""Show the snapshots of `br backup --storage-layout repo` as ordinary backup directories.

    stored by br                        shown as
    _meta/repo.json
    _meta/snapshot/HEX/backupmeta*      ID/backupmeta*
    _data/snapshot/STORE/HEX/...        ID/_data/snapshot/STORE/HEX/...

`ID` is br's `--backup-id`, and `HEX` is that number in 16 hexadecimal digits. backupmeta names the
data files from the repository's root, so they keep their names, also in a copy of the backup.
"""

from __future__ import annotations

import heapq
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from bkctl.errors import UnknownFormatError
from bkctl.storage.base import (
    DeniedError,
    NotFoundError,
    ObjectInfo,
    RandomReader,
    Storage,
    not_found,
)
from bkctl.storage.wrapping import WrappedStorage

SNAPSHOTS = "_meta/snapshot"
MANAGED_BY_BR = "br manages the backups of its repository layout; use br repo snapshot delete"
_META, _DATA, _MARKER = "_meta", "_data", "_meta/repo.json"
_STORES = f"{_DATA}/snapshot"
_VERSION = 1
_MAX_MARKER_BYTES = 1 << 20
_HEX = re.compile("[0-9A-F]{16}")
# An ID is a TSO. The directories of stores in br's other layout have shorter numbers.
_ID = re.compile("[0-9]{5,20}")


class _Marker(msgspec.Struct):
    repo_version: int = _VERSION


def split_snapshot_path(path: str) -> tuple[str, str] | None:
    """Return the repository's path and the backup's ID, if `path` has a snapshot's metadata."""
    found = re.fullmatch(f"(?:(.*)/)?{SNAPSHOTS}/({_HEX.pattern})", path)
    return found and (found[1] or "/" * path.startswith("/"), str(int(found[2], 16)))


def is_br_repository(storage: Storage, folder: str) -> bool:
    """Return whether a directory of `storage` is the root of a repository in br's layout."""
    return _META in storage.list_folders(folder) and bool(
        {"repo.json", "snapshot"} & {*storage.list_names(f"{folder}/{_META}")}
    )


class BrRepositoryView(WrappedStorage):
    """A storage that shows br's snapshots, if it has any, as read-only directories.

    They are looked for only if the root has `_meta`, or if a name starts with a possible ID, so
    other storages cost no request. With `only`, the root is the directory of that snapshot.
    """

    def __init__(self, inner: Storage, only: str = "", url: str = "") -> None:
        super().__init__(inner)
        self._only, self._url = only, url
        self._snapshots: dict[str, str] | None = None

    @property
    def url(self) -> str:
        return self._url or self._inner.url

    def _find_snapshots(self) -> dict[str, str] | None:
        """Map each snapshot's ID to its hexadecimal form; return None for another layout."""
        found = None
        with suppress(DeniedError):  # `_meta` is then listed as a directory that is unreadable.
            has_marker = self._check_marker()
            names = filter(_HEX.fullmatch, self._inner.list_folders(SNAPSHOTS))
            if (ids := {str(int(name, 16)): name for name in names}) or has_marker:
                found = ids
        self._snapshots = found or {}
        return found

    def _check_marker(self) -> bool:
        """Return whether the marker exists; raise UnknownFormatError for another version."""
        try:
            marker = msgspec.json.decode(self._inner.read(_MARKER, _MAX_MARKER_BYTES), type=_Marker)
        except NotFoundError:
            return False
        except (msgspec.DecodeError, UnicodeDecodeError):
            return True  # The backups' own metadata and hashes do not depend on it.
        if marker.repo_version != _VERSION:
            raise UnknownFormatError(
                f"{self._inner.url}: br's repository layout has version {marker.repo_version}, but "
                f"this bkctl knows only version {_VERSION}; use a newer bkctl, or restore with br"
            )
        return True

    def _locate(self, name: str) -> tuple[str, str]:
        """Return the hexadecimal ID of the snapshot that has `name` or "", and the name in it."""
        folder, _, rest = (self._only, "", name) if self._only else name.partition("/")
        if self._snapshots is None and (self._only or _ID.fullmatch(folder)):
            self._find_snapshots()
        if self._only:
            return f"{int(folder):016X}", rest
        return (self._snapshots or {}).get(folder, ""), rest

    def _stored(self, name: str) -> str:
        """Return the name under which an object is stored, or raise NotFoundError."""
        snapshot, rest = self._locate(name)
        if not snapshot:
            return name
        if rest.startswith(f"{_DATA}/"):
            return rest
        own = f"{SNAPSHOTS}/{snapshot}"
        # br deletes a snapshot's files in any order, after it has written this marker.
        if rest == "backupmeta" and self._inner.stat(f"{own}/DELETING"):
            raise not_found(self.url, name)
        return f"{own}/{rest}"

    def is_br_snapshot(self, folder: str) -> bool:
        return bool(self._locate(folder)[0])

    def stat(self, name: str) -> ObjectInfo | None:
        try:
            stored = self._stored(name)
        except NotFoundError:
            return None
        info = self._inner.stat(stored)
        return info and replace(info, name=name)

    def list(self, prefix: str = "", after: str = "") -> Iterator[ObjectInfo]:
        snapshot, rest = self._locate(prefix)
        if not snapshot:
            yield from self._inner.list(prefix, after)
            return
        start = "" if self._only else f"{prefix.partition('/')[0]}/"
        wanted = rest and f"{rest.rstrip('/')}/"
        for info in self._list_snapshot(snapshot):
            if info.name.startswith(wanted) and start + info.name > after:
                yield replace(info, name=start + info.name)

    def _list_snapshot(self, snapshot: str) -> Iterator[ObjectInfo]:
        own = f"{SNAPSHOTS}/{snapshot}/"
        metadata = {e.name.removeprefix(own): e for e in self._inner.list(own)}
        if "DELETING" in metadata:
            metadata.pop("backupmeta", None)
        folders = (f"{_STORES}/{store}/{snapshot}" for store in self._inner.list_folders(_STORES))
        return heapq.merge(
            (replace(info, name=name) for name, info in metadata.items()),
            (info for folder in folders for info in self._inner.list(folder)),
            key=lambda info: info.name,
        )

    def list_folders(self, prefix: str = "") -> tuple[str, ...]:
        return self._with_snapshots(prefix, self._inner.list_folders(self._stored(prefix)))

    def list_names(self, prefix: str) -> tuple[str, ...]:
        return self._with_snapshots(prefix, self._inner.list_names(self._stored(prefix)))

    def _with_snapshots(self, prefix: str, names: tuple[str, ...]) -> tuple[str, ...]:
        if prefix or self._only:
            return names
        if _META not in names or (snapshots := self._find_snapshots()) is None:
            self._snapshots = {}
            return names
        return tuple(sorted({*names, *snapshots} - {_META, _DATA}))

    def read(self, name: str, limit: int | None = None) -> bytes:
        return self._inner.read(self._stored(name), limit)

    def open(self, name: str) -> RandomReader:
        return self._inner.open(self._stored(name))

    def open_end(self, name: str, length: int, size: int = 0) -> RandomReader:
        return self._inner.open_end(self._stored(name), length, size)

    def _writable(self, name: str) -> str:
        """Return `name`, or raise DeniedError if it is in a snapshot."""
        if self.is_br_snapshot(name):
            raise DeniedError(
                f"{self.url}: {name}: bkctl does not change a backup in br's repository layout; "
                "copy it to another repository first"
            )
        return name

    def write(self, name: str, data: bytes) -> None:
        self._inner.write(self._writable(name), data)

    def create(self, name: str, data: bytes) -> None:
        self._inner.create(self._writable(name), data)

    def create_retained(self, name: str, data: bytes) -> None:
        self._inner.create_retained(self._writable(name), data)

    def retain(self, name: str) -> None:
        self._inner.retain(self._writable(name))

    def extend_retention(self, name: str, until: float) -> None:
        self._inner.extend_retention(self._writable(name), until)

    def exchange(self, name: str, old: bytes, new: bytes | None) -> None:
        self._inner.exchange(self._writable(name), old, new)

    def save_file(self, name: str, path: Path) -> None:
        self._inner.save_file(self._writable(name), path)

    def save_files(self, folder: str, files: Mapping[str, Path]) -> None:
        self._inner.save_files(self._writable(folder), files)

    def staging_dir(self, backup_name: str) -> Path | None:
        return self._inner.staging_dir(self._writable(backup_name))

    def discard_staging(self, backup_name: str) -> None:
        self._inner.discard_staging(self._writable(backup_name))

    def delete(self, name: str) -> None:
        self._inner.delete(self._writable(name))

    def delete_all(self, names: Iterable[str]) -> None:
        self._inner.delete_all(map(self._writable, names))

    def remove_folder(self, name: str) -> None:
        self._inner.remove_folder(self._writable(name))
