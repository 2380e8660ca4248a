"""Add files to a local directory that belongs to br and TiKV, which can run as other users."""

from __future__ import annotations

import os
import shutil
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from bkctl.storage.base import TEMPORARY_PREFIX
from bkctl.storage.durable import OPEN_NEW, FolderMaker, removed_on_failure, rename
from bkctl.storage.local import LocalStorage

# As in br/pkg/storage/local.go. The directory itself decides who gets that far.
_FILE_MODE, _FOLDER_MODE = 0o644, 0o777


class _OpenFolderMaker(FolderMaker):
    def open_child(
        self, parent: int, name: str, mode: int = _FOLDER_MODE, *, is_shared: bool = False
    ) -> int:
        """Open a subdirectory. A new one has its mode from the start, in case of a kill."""
        before = os.umask(0)
        try:
            with suppress(FileExistsError):
                os.mkdir(name, mode, dir_fd=parent)
        finally:
            os.umask(before)
        return super().open_child(parent, name)


class BrFolder(LocalStorage):
    """A local storage whose new files and directories have the modes that br gives them.

    br fails at any foreign file in the directory `strict`, so the temporary files for that one are
    in its parent. Empty directories stay, because TiKV may be about to use them.
    """

    def __init__(self, root: Path, strict: str) -> None:
        super().__init__(root)
        self._maker, self._strict = _OpenFolderMaker(), strict

    def write(self, name: str, data: bytes) -> None:
        self._store(name, lambda file: file.write(data))

    def save_file(self, name: str, path: Path) -> None:
        """Copy a file into the storage, and delete it."""
        with self._reporting(f"cannot be saved from {path}", name), path.open("rb") as source:
            self._store(name, lambda file: shutil.copyfileobj(source, file, 1 << 20))
            path.unlink()

    def _store(self, name: str, fill: Callable[[BinaryIO], object]) -> None:
        up = "../" if name.rpartition("/")[0] == self._strict else ""
        temporary = f"{up}{TEMPORARY_PREFIX}{uuid.uuid4().hex}"
        with self._publishing(name, "cannot be written") as (folder, leaf):
            fd = os.open(temporary, OPEN_NEW, _FILE_MODE, dir_fd=folder)
            with removed_on_failure(folder, temporary):
                with os.fdopen(fd, "wb") as file:
                    with suppress(PermissionError):  # Some shares have fixed modes.
                        os.fchmod(fd, _FILE_MODE)
                    fill(file)
                    file.flush()
                    os.fsync(fd)
                rename(folder, temporary, leaf)

    def _remove_empty(self, folder: Sequence[str]) -> None:
        """Keep the directory."""
