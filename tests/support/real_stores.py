"""Stores and backups of real clusters, with the answers of TiKV and TiDB as the truth.

`examples/real/README.md` lists the data sets of the repository. Tests that name another one need
a particular version or fault, and are skipped without BKCTL_SHARED.
"""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import zstandard

from examples.real_cluster import REAL, extract
from tests.support.oracles import require_shared, session_folder


def require_real(name: str) -> Path:
    """Return the directory of a data set, or skip the test without it."""
    folder = REAL / name if (REAL / name).is_dir() else require_shared() / "real" / name
    if not folder.is_dir():
        pytest.skip(f"the real store {name} is not here")
    return folder


def unpack(name: str, target: Path) -> list[Path]:
    """Extract a cluster's data directories into `target`, and return them in order."""
    extract(require_real(name) / "stores.tar.zst", target)
    return sorted(path for path in target.iterdir() if path.name.startswith("tikv"))


@cache
def real_backups(name: str = "shop") -> Path:
    """Return a directory with br's backups of a cluster, which tests must not change."""
    folder = session_folder(name)
    extract(REAL / name / "backups.tar.zst", folder)
    return folder


def raw_backup() -> Path:
    """Return br's backup of the RawKV keys from `k` to `l`: 1,000 pairs in two files."""
    return real_backups("rawkv-v1") / "br-raw"


def sql_moments(name: str = "shop") -> list[dict[str, Any]]:
    """Return the tables as SQL showed them at several timestamps, oldest first."""
    return json.loads(_read_zst(require_real(name) / "tables.json.zst"))["moments"]


def truth(name: str) -> dict[str, Any]:
    """Return the totals that TiKV's own backup endpoint reported for the cluster."""
    document: dict[str, Any] = json.loads((require_real(name) / "truth.json").read_bytes())
    return document


def raw_pairs(name: str) -> dict[bytes, bytes]:
    """Return the live key-value pairs of a RawKV cluster."""
    document = json.loads(_read_zst(require_real(name) / "raw.json.zst"))
    return {bytes.fromhex(key): bytes.fromhex(value) for key, value in document["live"].items()}


def acked_writes(name: str) -> list[tuple[bytes, bytes, int]]:
    """Return (key, value, commit_ts) of the last writes that the cluster acknowledged, in order."""
    lines = _read_zst(require_real(name) / "acked.tsv.zst").decode().splitlines()
    fields = (line.split() for line in lines)
    return [(bytes.fromhex(key), bytes.fromhex(value), int(ts)) for key, value, ts in fields]


def _read_zst(path: Path) -> bytes:
    with path.open("rb") as file:
        return zstandard.ZstdDecompressor().stream_reader(file).read()
