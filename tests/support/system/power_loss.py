"""Truncate a real store's WAL, as a power loss does."""

from __future__ import annotations

from pathlib import Path


def kv_log(store: Path) -> Path:
    """Return the newest WAL file of the KV RocksDB."""
    return max((store / "db").glob("*.log"), key=lambda path: int(path.stem))


def cut(path: Path, size: int) -> None:
    with path.open("r+b") as file:
        file.truncate(size)
