"""Unpacks the repositories that an earlier release wrote, and provides their expected contents."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from typing import Any

import zstandard

from tests.support.console import Outcome, bkctl
from tests.system.compatibility.make import FOLDER

Pairs = dict[str, str]
RELEASES = sorted(path.name.removesuffix(".tar.zst") for path in FOLDER.glob("*.tar.zst"))


class Stored:
    """The unpacked test data of a release, as `tests.system.compatibility.make` created it."""

    def __init__(self, release: str, folder: Path) -> None:
        self.folder = folder
        archive = FOLDER / f"{release}.tar.zst"
        with (
            archive.open("rb") as file,
            zstandard.ZstdDecompressor().stream_reader(file) as stream,
            tarfile.open(fileobj=stream, mode="r|") as members,
        ):
            members.extractall(folder)
        self._truth: Any = json.loads((folder / "truth.json").read_text())

    def pairs(self, end: str, store: str = "store") -> Pairs:
        """Return a store's expected key-value pairs at the time named `end`, in hexadecimal."""
        told: Pairs = self._truth[store][end]["pairs"]
        return {key.upper(): value.upper() for key, value in told.items()}

    def end_ts(self, end: str) -> int:
        """Return the timestamp that has the name `end`, such as "first"."""
        return int(self._truth["store"][end]["ts"])

    def backup(self, repository: Path, name: str, end: str, *more: object) -> Outcome:
        """Back up the store with the current bkctl, as of the timestamp named `end`."""
        store = "raw" if "--raw" in more else "store"
        path = self.folder / store
        return bkctl(
            "backup",
            "--db",
            path,
            "--region-map",
            f"{path}.regions.json",
            "--json",
            "--storage",
            repository,
            "--name",
            name,
            "--end-ts",
            self.end_ts(end),
            *more,
            "--jobs",
            1,
            "--progress",
            "none",
        )


def scanned(repository: Path, name: str, *more: object, code: int = 0) -> Pairs:
    """All pairs that a backup and its chain have."""
    done = bkctl("scan", name, "--storage", repository, "--limit", 0, "--json", *more)
    assert done.code == code, done.stderr
    return {pair["key"]: pair["value"] for pair in done.document["pairs"]}
