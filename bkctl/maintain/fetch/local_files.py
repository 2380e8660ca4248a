"""Reuse backup files that are already on this machine, identified by their SHA-256.

    FETCHED/SHA256.sst          downloaded by an unfinished restore to the same target
    FETCHED/SHA256.NUMBER.new   partially downloaded
    files of the directory that is being updated

File names are not trusted: the caller hashes each file that it reuses. It therefore does not matter
which backup or key range the earlier restore used.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from bkctl.process.files.access import FILE_MODE, lets_group_read

FETCHED = "fetched"
"""The name of the download directory, which is kept if a restore fails."""

_COMPLETE_NAME = re.compile(r"([0-9a-f]{64})\.sst")
_PARTIAL_NAME = re.compile(r"([0-9a-f]{64})\.\d+\.new")
_PRIVATE_MODE = 0o600


class LocalFileCache:
    """A thread-safe cache of backup files on this machine, keyed by SHA-256.

    It contains the files that earlier restores downloaded to `folder`. It also contains the `older`
    files, which are already in the store directory that a restore is updating.
    """

    def __init__(self, folder: Path, older: Mapping[bytes, Path]) -> None:
        """Create `folder` if necessary, and find the files that earlier restores downloaded to it.

        `older` lists more files that can be reused, as paths by SHA-256. With `restore --update`,
        these are the SST files that are already in the target directory.
        """
        self._folder = folder
        self._older = older
        self._complete: set[bytes] = set()
        self._partial: dict[bytes, Path] = {}
        folder.mkdir(exist_ok=True)
        for path in folder.iterdir():
            if match := _COMPLETE_NAME.fullmatch(path.name):
                self._complete.add(bytes.fromhex(match[1]))
            elif match := _PARTIAL_NAME.fullmatch(path.name):
                self._partial[bytes.fromhex(match[1])] = path

    def forget_all_but(self, wanted: Iterable[bytes]) -> None:
        """Delete the downloads whose hashes are not in `wanted`, to free disk space."""
        unwanted = (self._complete | self._partial.keys()) - set(wanted)
        for sha256 in unwanted:
            self.forget(sha256)
            if partial_path := self._partial.pop(sha256, None):
                partial_path.unlink(missing_ok=True)

    def take(self, sha256: bytes, path: Path) -> bool:
        """Hard-link the downloaded file with this SHA-256 to `path`; return False if there is none.

        If the file system has no hard links, the file is moved instead.
        """
        source = self._path(sha256)
        if sha256 not in self._complete:
            return False
        try:
            # An earlier run may have used different group permissions.
            source.chmod(FILE_MODE if lets_group_read() else _PRIVATE_MODE)
        except FileNotFoundError:
            return False
        try:
            os.link(source, path)
        except OSError:
            self._complete.discard(sha256)
            os.rename(source, path)
        return True

    def older(self, sha256: bytes) -> Path | None:
        """Return the SST file with this SHA-256 that an earlier restore left in the target.

        Only `restore --update` has such files. Return None if there is none.
        """
        return self._older.get(sha256)

    def forget(self, sha256: bytes) -> None:
        """Delete a completed download, for example because its hash is wrong."""
        self._complete.discard(sha256)
        self._path(sha256).unlink(missing_ok=True)

    def begin(self, sha256: bytes, number: int) -> Path:
        """Return the temporary path to which the backup file with this SHA-256 is downloaded.

        If an earlier download of the file was interrupted, its bytes are moved to that path.
        """
        path = self._folder / f"{sha256.hex()}.{number}.new"
        partial_path = self._partial.pop(sha256, None)
        if partial_path is not None and partial_path != path:
            os.replace(partial_path, path)
        return path

    def finish(self, sha256: bytes, partial_path: Path) -> None:
        """Mark a download as complete by renaming it."""
        os.replace(partial_path, self._path(sha256))
        self._complete.add(sha256)

    def _path(self, sha256: bytes) -> Path:
        return self._folder / f"{sha256.hex()}.sst"
