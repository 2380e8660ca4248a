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


@cache
def _compiler_version() -> bytes:
    return subprocess.check_output(["g++", "--version"])


def _require_header(header: str, package: str) -> None:
    """Skip the test if the compiler does not find a library's header."""
    probe = f"#if !__has_include(<{header}>)\nis_missing\n#endif\n"
    if "is_missing" in subprocess.check_output(["g++", "-E", "-xc++", "-"], input=probe, text=True):
        pytest.skip(f"{package} is not installed")


def bench_tool(name: str) -> Path:
    """Return the path of refscan, or of a program in `oracle/`, built once for all test processes.

    The cache is keyed by the source, the command and the compiler, so it never returns an old
    build, and an interrupted build leaves nothing in it. Skip the test without the compiler or the
    libraries. Any other failure of the build fails the test.
    """
    is_ours = name == "refscan"
    folder = ROOT / "examples" / "benchmark" if is_ours else Path(__file__).with_name("oracle")
    for needed in ("make", "g++"):
        if shutil.which(needed) is None:
            pytest.skip(f"{name} cannot be built here: {needed} is not installed")
    source = folder / f"{name}.cc"
    digest = hashlib.sha256(source.read_bytes() + _compiler_version())
    digest.update((ROOT / "Makefile" if is_ours else Path(__file__)).read_bytes())
    out = Path(tempfile.gettempdir()) / f"bkctl-bench-{digest.hexdigest()[:16]}"
    out.mkdir(exist_ok=True)
    with (out / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (out / name).exists():
            _require_header("rocksdb/version.h", "librocksdb-dev")
            if is_ours:
                _require_header("openssl/opensslv.h", "libssl-dev")
            with tempfile.TemporaryDirectory(dir=out) as fresh:
                tool = Path(fresh) / name
                command = ["g++", "-O1", "-std=c++23", "-o", tool, source, "-lrocksdb"]
                if is_ours:
                    command = ["make", "-C", ROOT, f"BASELINE={tool}", tool]
                made = subprocess.run(command, capture_output=True, text=True)
                if made.returncode != 0:
                    pytest.fail(f"{name} does not build:\n{made.stderr}")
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
