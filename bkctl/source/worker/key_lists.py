"""Keep the key lists of `bkctl.mvcc.scan.changed_files` in the repository's cache.

The new lists of one key range share an object. Each is compressed on its own and, for an encrypted
backup, sealed. The base's report has the position and a digest of each list.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING

from bkctl.errors import StorageError
from bkctl.mvcc.scan.changed_files import FileState
from bkctl.mvcc.scan.overlay_records import MAX_LIST_BYTES
from bkctl.repository.catalog.cache import new_lists_id

if TYPE_CHECKING:
    from bkctl.source.worker.messages import ScanTask
    from bkctl.source.worker.uploader import PendingFile, Saver

_SEALED_AS = b"key list "
_OBJECT_BYTES = 8 << 20


class StoredKeyLists:
    """Reads the base backup's key lists, and uploads the new ones of one key range."""

    def __init__(self, task: ScanTask, saver: Saver) -> None:
        self._task, self._saver = task, saver
        self._id, self._buffer = new_lists_id(task.end_ts), bytearray()
        self._uploads: list[PendingFile] = []

    def load(self, state: FileState) -> bytes:
        """Return the list that `state` refers to, unverified; it is empty if it cannot be read."""
        try:
            with self._saver.storage.open(self._name(state.list_object)) as reader:
                data = reader.read_at(state.list_offset, min(state.list_size, 2 * MAX_LIST_BYTES))
            if (cipher := self._task.cipher) is not None:
                data = cipher.unseal(data, _SEALED_AS + state.list_object) or b""
            return zlib.decompressobj().decompress(data, MAX_LIST_BYTES)
        except (StorageError, zlib.error):
            return b""

    def add(self, encoded: bytes) -> tuple[bytes, int, int]:
        """Queue a list for upload, and return its object's ID, its offset and its stored size."""
        if len(self._buffer) >= _OBJECT_BYTES:
            self.flush()
        compressor = zlib.compressobj(1, strategy=zlib.Z_RLE)
        data = compressor.compress(encoded) + compressor.flush()
        if (cipher := self._task.cipher) is not None:
            data = cipher.seal(data, _SEALED_AS + self._id)
        self._buffer += data
        return self._id, len(self._buffer) - len(data), len(data)

    def flush(self) -> list[PendingFile]:
        """Start to upload the queued lists, and return all uploads of the range."""
        if self._buffer:
            self._uploads.append(self._saver.save_cached(self._name(self._id), bytes(self._buffer)))
            self._id, self._buffer = new_lists_id(self._task.end_ts), bytearray()
        return self._uploads

    def _name(self, object_id: bytes) -> str:
        return f"{self._task.lists_folder}/{object_id.hex()}"
