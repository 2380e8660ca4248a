"""Overwrite a backup's file."""

from __future__ import annotations

from pathlib import Path


def overwrite(path: Path, content: bytes) -> None:
    """Overwrite a file without truncating it, which would make the file system flush it at once."""
    with path.open("r+b") as file:
        file.write(content)
