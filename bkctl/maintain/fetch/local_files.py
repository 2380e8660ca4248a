"""Files of backups that this machine has already, known by the SHA-256 that backupmeta gives them.

    FETCHED/SHA256.sst          fetched by a restore to the same place that did not come to its end
    FETCHED/SHA256.NUMBER.new   on its way to there, as far as it came
    files of the directory that is to be brought up to date

What a file is called proves nothing: who takes one hashes it. So it does not matter which backup,
or which keys of it, the earlier restore was of.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from bkctl.process.files.access import FILE_MODE, lets_group_read

FETCHED = "fetched"
"""The name of the folder that outlives a restore that fails."""

_WHOLE = re.compile(r"([0-9a-f]{64})\.sst")
_BEGUN = re.compile(r"([0-9a-f]{64})\.\d+\.new")
_PRIVATE_MODE = 0o600


class FilesAtHand:
    """What there is in `folder`, and in `older`, a directory's files by their SHA-256.

    Its methods may be called from several threads.
    """

    def __init__(self, folder: Path, older: Mapping[bytes, Path]) -> None:
        """Take up what is in `folder`, which is made if it is not there."""
        self._folder = folder
        self._older = older
        self._whole: set[bytes] = set()
        self._begun: dict[bytes, Path] = {}
        folder.mkdir(exist_ok=True)
        for path in folder.iterdir():
            if match := _WHOLE.fullmatch(path.name):
                self._whole.add(bytes.fromhex(match[1]))
            elif match := _BEGUN.fullmatch(path.name):
                self._begun[bytes.fromhex(match[1])] = path

    def forget_all_but(self, wanted: Iterable[bytes]) -> None:
        """Remove files that nobody wants: their space is needed."""
        unwanted = (self._whole | self._begun.keys()) - set(wanted)
        for sha256 in unwanted:
            self.forget(sha256)
            if begun := self._begun.pop(sha256, None):
                begun.unlink(missing_ok=True)

    def take(self, sha256: bytes, path: Path) -> bool:
        """Give a file that was fetched whole the name `path`, too; False where there is none.

        Where there are no hard links, it has that name alone from then on.
        """
        source = self._path(sha256)
        if sha256 not in self._whole:
            return False
        try:
            # An earlier run may have made it for others to read, or not to.
            source.chmod(FILE_MODE if lets_group_read() else _PRIVATE_MODE)
        except FileNotFoundError:
            return False
        try:
            os.link(source, path)
        except OSError:
            self._whole.discard(sha256)
            os.rename(source, path)
        return True

    def older(self, sha256: bytes) -> Path | None:
        """A file of the directory that is to be brought up to date."""
        return self._older.get(sha256)

    def forget(self, sha256: bytes) -> None:
        """Remove a file that was fetched: it is not what it is called."""
        self._whole.discard(sha256)
        self._path(sha256).unlink(missing_ok=True)

    def begin(self, sha256: bytes, number: int) -> Path:
        """Where to fetch a file to, for who fetches file `number`; it may be there in part."""
        path = self._folder / f"{sha256.hex()}.{number}.new"
        begun = self._begun.pop(sha256, None)
        if begun is not None and begun != path:
            os.replace(begun, path)
        return path

    def finish(self, sha256: bytes, begun: Path) -> None:
        """Have a file that was begun count as fetched whole."""
        os.replace(begun, self._path(sha256))
        self._whole.add(sha256)

    def _path(self, sha256: bytes) -> Path:
        return self._folder / f"{sha256.hex()}.sst"
