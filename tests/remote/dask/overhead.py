"""Measure Dask's overhead per range: back up many small ranges to noop:// with both executors.

python -m tests.remote.dask.overhead [RANGES]
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from bkctl.backup.pipeline import take_backup
from bkctl.backup.request import BackupRequest
from bkctl.commands.options.source.region_map import load_region_map
from bkctl.process.events import Listener
from bkctl.remote.dask.cluster_file import ClusterStore, StoreLocation
from bkctl.remote.dask.executor import dask_executor
from bkctl.source.dispatch.executor import Executor
from bkctl.source.dispatch.local_executor import backup_workers
from bkctl.source.model.scope import Scope
from bkctl.storage.url import parse_storage
from bkctl.store.open_store import SourceOptions
from examples.tikv_store import TikvStore
from tests.remote.dask.machines import dask_cluster

STORE = 4


class Stopwatch(Listener):
    """A listener that measures the seconds from the workers' start to the last range's end."""

    seconds = 0.0

    def started(self, total_ranges: int, approximate_keys: int | None, jobs: int) -> None:
        self.seconds = -time.monotonic()

    def finished(self) -> None:
        self.seconds += time.monotonic()


def make_store(path: Path, count: int) -> None:
    """Create a store with `count` Regions of one row each."""
    keys = [f"t{number:06d}".encode() for number in range(count)]
    ends = [*keys[1:], b""]
    with TikvStore(path, store_id=STORE) as store:
        with store.batched():
            for key in keys:
                store.must_prewrite_put(key, b"v", key, 10)
                store.must_commit(key, 10, 11)
        starts = [b"", *keys[1:]]
        store.set_regions(
            [(10 + n * 10, starts[n], ends[n], 5) for n in range(count)],
        )


def measure(store: Path, executor: Executor) -> tuple[float, int]:
    """Take one backup, and return its duration in seconds and its number of ranges."""
    watch = Stopwatch()
    request = BackupRequest(
        source=SourceOptions(store),
        load_regions=lambda source: load_region_map("store", source),
        selects_replicas=True,
        storage=parse_storage("noop://"),
        scope=Scope(100),
        jobs=2,
    )
    report = take_backup(request, watch, executor=executor)
    assert report.status == "ok", report.errors
    return watch.seconds, report.ranges.done


def main(count: int) -> None:
    """Measure both executors twice, and print their times and Dask's overhead per range."""
    with tempfile.TemporaryDirectory() as folder:
        store = Path(folder) / "store"
        make_store(store, count)
        with dask_cluster(Path(folder) / "dask") as cluster:
            cluster.start_worker("w", f"store-{STORE}=2")
            address = cluster.executor.replace("dask://", "tcp://")
            place = ClusterStore(STORE, (StoreLocation("*", {"path": store}),))
            for _ in range(2):
                with backup_workers(2) as local:
                    here, ranges = measure(store, local)
                with dask_executor(address, [place]) as remote:
                    there, _ = measure(store, remote)
                show(here, there, ranges)


def show(here: float, there: float, ranges: int, say: Callable[[str], None] = print) -> None:
    """Print one comparison."""
    per_range = (there - here) / ranges * 1000
    say(
        f"{ranges} ranges: local {here:.2f} s ({here / ranges * 1000:.2f} ms each), "
        f"dask {there:.2f} s ({there / ranges * 1000:.2f} ms each): {per_range:+.2f} ms a range"
    )


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 2000)
