"""Defines the reads and writes that applying a Raft log needs from the KV store.

Keys are data keys, and column families are TiKV's. Writes may be buffered, but a later read sees
them.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Protocol


class KvStore(Protocol):
    """The interface of the key-value store to which Raft log entries are applied.

    Its methods may raise CorruptionError or StorageError.
    """

    def put(self, family: str, key: bytes, value: bytes) -> None:
        """Write a key-value pair."""

    def delete(self, family: str, key: bytes) -> None:
        """Delete a key."""

    def delete_range(self, family: str, start_key: bytes, end_key: bytes) -> None:
        """Delete all keys in `[start_key, end_key)`."""

    def ingest(self, family: str, path: Path, name: str) -> None:
        """Ingest the SST file at `path`, overriding existing keys; `name` is for messages."""

    def records(
        self, family: str, start_key: bytes, end_key: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs in `[start_key, end_key)`, in key order."""

    def flush(self) -> None:
        """Persist all writes so far."""

    def finish(self) -> None:
        """Persist all writes and close the store."""
