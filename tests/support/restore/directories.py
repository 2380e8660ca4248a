"""Restore into a directory, and compare the result with the expected data."""

from __future__ import annotations

import hashlib
import itertools
import shutil
import subprocess
from pathlib import Path
from typing import Any

from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.directory.run import RestoreResult, restore
from bkctl.restore.plan import RestoreRequest
from bkctl.storage.url import parse_storage
from tests.support.generated_stores import generated_stores
from tests.support.oracles import OracleLine, bench_tool, read_oracle
from tests.support.take_backup import backup

CUTS = (0, 440000000000333333, 440000000000500000, 440000000001000000)
END = CUTS[-1]


def restored(
    repository: Path, target: Path, name: str | None = None, at: int | None = None, **options: Any
) -> RestoreResult:
    choice = BackupChoice(parse_storage(str(repository)), name, at)
    return restore(RestoreRequest(choice, target, **options))


def chain(name: str, repository: Path) -> None:
    for start_ts, end_ts in itertools.pairwise(CUTS):
        report = backup(
            generated_stores() / name,
            repository,
            start_ts=start_ts,
            end_ts=end_ts,
            name=f"to-{end_ts}",
            sst_max_size=200_000,
        )
        assert report.status == "ok"


def full(repository: Path, name: str = "mvcc-short", **options: Any) -> None:
    backup(generated_stores() / name, repository, end_ts=END, name="b", **options)


def reference_sums(store: str, target: Path, end_ts: int) -> list[int]:
    """Return the pair count, bytes and checksum that refscan finds in `target` at `end_ts`."""
    shutil.copy(generated_stores() / f"{store}.regions.json", f"{target}.regions.json")
    out = target.parent / f"{target.name}.scan"
    told = subprocess.run(
        [bench_tool("refscan"), target, out, "0", str(end_ts), "1", "none"],
        capture_output=True,
        check=True,
    )
    return [int(word) for word in told.stdout.split()[:3]]


def probe(name: str, end_ts: int) -> OracleLine:
    lines = read_oracle(generated_stores() / f"{name}.oracle")
    return next(line for line in lines if (line.start_ts, line.end_ts) == (0, end_ts))


def assert_as_of(name: str, target: Path, end_ts: int) -> None:
    line = probe(name, end_ts)
    assert reference_sums(name, target, end_ts) == [line.kvs, line.bytes, line.crc64xor]


def fingerprint(folder: Path) -> dict[str, tuple[bytes, int, int, int]]:
    """Content, inode, time and mode of all files below a folder."""
    return {
        str(path.relative_to(folder)): (
            hashlib.sha256(path.read_bytes()).digest(),
            path.stat().st_ino,
            path.stat().st_mtime_ns,
            path.stat().st_mode,
        )
        for path in folder.rglob("*")
        if path.is_file()
    }
