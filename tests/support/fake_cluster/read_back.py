"""Back up a fake store with `bkctl backup`, and read the backup without bkctl."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.data import StoreData
from tests.support.fake_cluster.reading import Read, visible
from tests.support.fake_cluster.records import MAX_TS


def backup_of(cluster: Cluster, name: str, *more: object) -> subprocess.CompletedProcess[str]:
    store = cluster.store_path(1)
    done = bkctl(
        "backup",
        "--db",
        store,
        "--region-map",
        "store",
        "--storage",
        store.parent / "r",
        "--end-ts",
        cluster.now(),
        "--name",
        name,
        "--progress",
        "none",
        "--jobs",
        1,
        *more,
    )
    return subprocess.CompletedProcess((), done.code, done.stdout, done.stderr)


def pairs_in(folder: Path) -> dict[bytes, bytes]:
    """Return a backup's key-value pairs, read with RocksDB and the fake cluster's MVCC reader."""
    data = StoreData(folder / "read-back")
    for family in ("default", "write"):
        for path in folder.rglob(f"*_{family}.sst"):
            data.ingest(family, [path])
    found = visible(data, b"", b"", Read(MAX_TS))
    data.close()
    return found
