"""Locate external test data, expected totals and native tools, or skip the test without them."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import tempfile
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
SESSION_DIR = "TESTS_SESSION_DIR"
"""The variable in which `tests/conftest.py` names pytest's temporary directory."""


@dataclass(frozen=True, slots=True)
class OracleLine:
    """The expected totals of a backup of (start_ts, end_ts]; `kind` is "full" or "inc"."""

    kind: str
    start_ts: int
    end_ts: int
    kvs: int
    bytes: int
    crc64xor: int
    puts: int
    deletes: int
    default_kvs: int


def session_folder(name: str) -> Path:
    """Create a temporary directory for data that a helper makes once for all tests."""
    return Path(tempfile.mkdtemp(prefix=name, dir=os.environ.get(SESSION_DIR)))


def shared_dir() -> Path | None:
    """Return the directory of external test data (BKCTL_SHARED or ../shared), if it exists."""
    path = Path(os.environ.get("BKCTL_SHARED", ROOT.parent / "shared"))
    return path if (path / "stores").is_dir() else None


def require_shared() -> Path:
    """Return the directory of external test data, or skip the test without it."""
    path = shared_dir()
    if path is None:
        pytest.skip("needs data that is not in the repository (BKCTL_SHARED)")
    return path


def read_oracle(path: Path) -> list[OracleLine]:
    """Return the lines of a store's `.oracle` file, in order."""
    lines = []
    for line in path.read_text().splitlines():
        kind, *numbers = line.split()
        lines.append(OracleLine(kind, *map(int, numbers)))
    return lines


def require_tool(name: str) -> Path:
    """Return the path of a RocksDB tool (`ldb`, `sst_dump`), or skip the test without it."""
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed (Debian's rocksdb-tools)")
    return Path(found)


def bench_tool(name: str) -> Path:
    """Return the path of refscan, or of a program in `oracle/`, built once for all test processes.

    The cache is keyed by the source, so it never returns an old build, and an interrupted build
    leaves nothing in it. Skip the test if the tool cannot be built.
    """
    is_ours = name == "refscan"
    folder = ROOT / "examples" / "benchmark" if is_ours else Path(__file__).with_name("oracle")
    for needed in ("make", "g++"):
        if shutil.which(needed) is None:
            pytest.skip(f"{name} cannot be built here: {needed} is not installed")
    digest = hashlib.sha256((folder / f"{name}.cc").read_bytes())
    out = Path(tempfile.gettempdir()) / f"bkctl-bench-{digest.hexdigest()[:16]}"
    out.mkdir(exist_ok=True)
    with (out / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (out / name).exists():
            with tempfile.TemporaryDirectory(dir=out) as fresh:
                tool = Path(fresh) / name
                command = [
                    "g++",
                    "-O1",
                    "-std=c++17",
                    "-o",
                    tool,
                    folder / f"{name}.cc",
                    "-lrocksdb",
                ]
                if is_ours:
                    command = ["make", "-C", ROOT, f"BASELINE={tool}", tool]
                made = subprocess.run(command, capture_output=True, text=True)
                if made.returncode != 0:
                    pytest.skip(f"{name} cannot be built here: {made.stderr.strip()[-200:]}")
                tool.rename(out / name)
    return out / name


@cache
def independent_stores() -> Path:
    """Return a directory with two stores and their totals, from a program without bkctl's code.

    The layout is that of `generated_stores`. Tests must not change the stores.
    """
    generator, folder = bench_tool("tikvgen"), session_folder("independent")
    for name, rows, value_size, seed, flushes in (
        ("mvcc-short", 20_000, 100, 1, 3),
        ("mvcc-long", 4000, 600, 2, 2),
    ):
        versions, regions, locks = 4, 8, 5
        sizes = map(str, (rows, value_size, versions, seed, regions, locks, flushes))
        subprocess.run([generator, folder / name, *sizes], check=True, capture_output=True)
    return folder
