"""Simulates the coordinator of a large restore, and prints the measurements for docs/benchmark.md.

    python -m tests.system.scale.restore [--regions 1000000] [--stores 100] [--jobs 50000]

The plan, the split keys, the host pool and its queue are the real ones. The backup has only its
metadata. PD, the stores and Dask are replaced by objects that answer at once, and that finish the
running jobs in random order.
"""

from __future__ import annotations

import argparse
import pickle
import random
import resource
import tempfile
import time
from bisect import bisect_right
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

from bkctl.clients.ingest.splitting import keys_per_scattered_region
from bkctl.clients.tikv import StoreClient
from bkctl.codec.memcomparable import encode
from bkctl.process.workers.pool import Emitted, JobDone
from bkctl.regions.region import Peer, Region, RegionEpoch
from bkctl.remote.dask import bridge
from bkctl.remote.dask.cluster_file import ClusterStore
from bkctl.remote.dask.host_pool import HostPool
from bkctl.remote.dask.messages import Parcel
from bkctl.remote.dask.scheduler import DaskWorker
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.cluster.checks.preflight import Layout, choose_split_keys
from bkctl.restore.cluster.jobs.hosts import HostWork
from bkctl.restore.cluster.load import in_groups, load_files
from bkctl.restore.cluster.request import ClusterRequest
from bkctl.restore.plan import RestoreRequest, make_restore_plan
from bkctl.storage.base import ObjectInfo
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import parse_storage
from bkctl.verify.files.file import WRITE
from tests.system.scale import simulate

_SLOTS = 4
_REGION_SIZE = 64 << 20


class Repository(LocalStorage):
    """A directory whose listing includes the files that the backup's metadata names."""

    def __init__(self, root):
        super().__init__(root)
        self._listing = root.parent / simulate.LISTING

    def list(self, prefix="", after=""):
        yield from super().list(prefix, after)
        with self._listing.open() as lines:
            names = (line.rstrip() for line in lines if line.startswith(prefix) and line > after)
            yield from (ObjectInfo(name, simulate.FILE_SIZE, 0.0) for name in names)

    def stat(self, name):
        is_sst = name.endswith(".sst")
        return ObjectInfo(name, simulate.FILE_SIZE, 0.0) if is_sst else super().stat(name)


class Pd:
    """A fake PD with Regions split at `keys`, in which groups of adjacent Regions share stores."""

    members, cluster_id = "pd:2379", 1

    def __init__(self, keys, stores):
        self._bounds, self._stores = [b"", *keys], stores
        self._step = keys_per_scattered_region(len(keys), stores)

    def stores_of(self, raw_key):
        group = max(0, bisect_right(self._bounds, raw_key) - 2) // self._step
        return [(3 * group + each) % self._stores + 1 for each in range(3)]

    def region_of(self, key):
        at = bisect_right(self._bounds, key, key=lambda bound: bound and encode(bound)) - 1
        start, end = [*self._bounds[at : at + 2], b""][:2]
        peers = tuple(Peer(store, store) for store in self.stores_of(start))
        start, end = (bound and encode(bound) for bound in (start, end))
        return Region(at + 1, start, end, RegionEpoch(1, 1), peers, peers[0])

    def stores(self):
        return [SimpleNamespace(id=n, address=str(n)) for n in range(1, self._stores + 1)]


class Dask:
    """A scheduler that ends one running job each time the pool looks at its workers."""

    is_lost = False

    def __init__(self, pd, stores):
        numbers = range(1, stores + 1)
        self.workers = [DaskWorker(str(n), str(n), str(n), {n: _SLOTS}) for n in numbers]
        self._present = frozenset(map(str, numbers))
        self.host_names = {}
        self._pd, self._running, self._rng = pd, [], random.Random(1)
        self.jobs, self.near, self.sent_bytes = Counter(), 0, 0

    @property
    def present(self):
        if self._running:
            token = self._running.pop(self._rng.randrange(len(self._running)))
            self._handler((token, [Emitted(0, None, None), JobDone(0, None)]))
        return self._present

    def subscribe(self, handler):
        self._handler = handler
        return "topic"

    def submit(self, worker, store, function, *arguments):
        if function is bridge.run_job:
            token, parcel = arguments[2:]
            key = parcel.open().job.argument.groups[0][0].keys.start_key
            self.jobs[store] += 1
            self.near += store in self._pd.stores_of(key)
            self.sent_bytes += len(pickle.dumps(parcel))
            self._running.append(token)
            if len(self._running) == 1:
                assert self.present
        return SimpleNamespace(key="", release=_ignore, add_done_callback=_ignore, cancel=_ignore)

    def ask_about(self, worker):
        return bridge.About("", "", worker.host, "")

    def result(self, *arguments):
        return Parcel(None)

    def look(self):
        pass

    def run(self, *arguments, **options):
        return {}


class Unfenced:
    """Stands in for the lease in PD, whose cost does not depend on the number of jobs."""

    def leased(self):
        return nullcontext(1)


def _ignore(*arguments):
    pass


@dataclass(frozen=True)
class Simulated:
    """A simulated restore's CPU seconds for planning and per job, and its counts of work done."""

    plan_seconds: float
    job_seconds: float
    files: int
    scattered: int
    loaded: int
    dask: Dask


def run(repository: Path, stores: int, jobs: int) -> Simulated:
    """Plan the restore of a repository's newest backup, and hand out `jobs` of its files."""
    what = RestoreRequest(BackupChoice(parse_storage(str(repository))), Path())
    started = time.process_time()
    with Repository(repository) as storage:
        plan = make_restore_plan(what, storage)
    assert not plan.findings, plan.findings[0]
    keys = choose_split_keys(plan, _REGION_SIZE)
    planned, loaded = time.process_time(), []
    pd = Pd(keys, stores)
    dask = Dask(pd, stores)
    cluster = [ClusterStore(n, (), f"TiKV {n}", str(n), str(n)) for n in range(1, stores + 1)]
    pool = HostPool(dask, cluster, lambda agent, spec, staging: spec, print)
    hosts = HostWork(
        ClusterRequest(what, ""), pool, StoreClient(pd), Layout(0, False, WRITE), Unfenced()
    )
    files = plan.files[:: -(-len(plan.files) // jobs)]
    space = SimpleNamespace(take=_ignore)
    assert not load_files(in_groups(files), loaded.append, what, hosts, space, None)
    per_job = (time.process_time() - planned) / len(files)
    scattered = len(keys[:: keys_per_scattered_region(len(keys), stores)])
    return Simulated(planned - started, per_job, len(plan.files), scattered, len(loaded), dask)


def main() -> None:
    """Write the backup's metadata in another process, and simulate its restore in this one."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--regions", type=int, default=1_000_000)
    parser.add_argument("--stores", type=int, default=100)
    parser.add_argument("--jobs", type=int, default=50_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        map_file, repository = Path(name) / "map.json", Path(name) / "repository"
        simulate.write_map(map_file, options.regions, options.stores)
        simulate.run("tests.system.scale.simulate", "--describe", map_file, "0", repository)
        found = run(repository, options.stores, options.jobs)
    dask, memory = found.dask, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
    print(f"plan of {found.files:,} files: {found.plan_seconds:.1f} CPU s; peak {memory:,} MiB")
    print(f"{found.scattered:,} Regions are scattered")
    print(
        f"{found.loaded:,} jobs: {found.job_seconds * 1000:.2f} CPU ms and "
        f"{dask.sent_bytes / found.loaded:,.0f} bytes each, {dask.near / found.loaded:.1%} on a "
        f"replica's host, {min(dask.jobs.values()):,} to {max(dask.jobs.values()):,} per host"
    )


if __name__ == "__main__":
    main()
