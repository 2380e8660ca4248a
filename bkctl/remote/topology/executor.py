"""Run backup jobs on the hosts of a TiUP cluster, and continue without stores that are down."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from uuid import uuid4

from msgspec import Struct, field
from msgspec.structs import replace

from bkctl.errors import BkctlError, SourceError, WorkerDiedError, missing_library
from bkctl.process.host.capacity import default_workers
from bkctl.process.threads import Threads
from bkctl.raft.histories import OldDisk
from bkctl.raft.stores import Stores
from bkctl.remote.dask.cluster_file import ClusterStore, StoreLocation
from bkctl.remote.dask.executor import DaskExecutor
from bkctl.remote.dask.host_pool import HostPool
from bkctl.remote.dask.open_stores import Readers, StoreFailedError
from bkctl.remote.dask.remote import RemoteAgent, close_agents, for_agent
from bkctl.remote.dask.scheduler import RESOURCE, Scheduler, WorkerLostError, import_dask
from bkctl.remote.dask.store import WorkerStore
from bkctl.remote.topology.login import Login
from bkctl.remote.topology.protocol import Greeting
from bkctl.remote.topology.storage_access import storage_access
from bkctl.remote.topology.topology_file import Host, Instance, Topology
from bkctl.storage.relay import RelayServer
from bkctl.storage.url import StorageSpec
from bkctl.store.open_store import SourceOptions
from bkctl.verdict.notice import Notify

_MODULES_BY_SCHEME = {"s3": ("botocore",), "azblob": ("azure.storage.blob", "azure.identity")}
# As in br, the hosts get the storage credentials of the machine on which the command runs.
_VARIABLES_BY_SCHEME = {
    "s3": "AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN AWS_REGION AWS_DEFAULT_REGION "
    "AWS_ENDPOINT_URL AWS_ENDPOINT_URL_S3 AWS_EC2_METADATA_DISABLED",
    "gcs": "STORAGE_EMULATOR_HOST NO_GCE_CHECK",
    "azblob": "AZURE_STORAGE_ACCOUNT AZURE_STORAGE_KEY AZURE_STORAGE_SAS_TOKEN AZURE_CLIENT_ID "
    "AZURE_CLIENT_SECRET AZURE_TENANT_ID AZURE_ENCRYPTION_KEY",
}
_GRACE_SECONDS = 3.0


class RemoteCluster(Struct, frozen=True):
    """A TiUP cluster whose stores are read on their own hosts.

    `jobs` is the number of worker processes per store, or None for the default. A cluster that
    `is_target` receives a restore. The functions in `if_running` are called once, when an opened
    store turns out to have a running TiKV.
    """

    topology: Topology
    login: Login
    jobs: int | None = None
    work_dir: Path | None = None
    if_running: list[Callable[[], None]] = field(default_factory=list)
    is_target: bool = False

    def jobs_on(self, host: Greeting, stores: int) -> int:
        """Return the number of workers for each of a host's `stores`.

        A low priority does not count between cgroups, such as TiKV's and an SSH session's. So by
        default, workers take over a quarter of the cores only if those are idle, as br's threads
        do. In a restore, TiKV needs the rest to take in the files.
        """
        if self.jobs:
            return min(self.jobs, 4 * host.cores)
        idle = 0 if self.is_target else round(host.cores - host.load)
        spare = max(host.cores // 4, idle) // stores
        return max(1, min(spare, default_workers(host.cores, host.free_memory, stores)))

    @property
    def paths(self) -> list[Path]:
        """Each store's location in the form HOST:DIRECTORY, which identifies it in messages."""
        return [
            Path(f"{host.name}:{instance.data_dir}")
            for host in self.topology.hosts
            for instance in host.instances
        ]


class TopologyExecutor(DaskExecutor):
    """A Dask executor whose workers bkctl has started itself.

    A store that cannot be reached is left out with a warning, and so is a damaged store that no
    Raft quorum needs. Replica selection then refuses any Region without a quorum. A directory that
    a host cannot use directly is relayed over SSH.
    """

    reaches_local_files = True
    _can_leave_out = True

    def __init__(
        self,
        scheduler: Scheduler,
        stores: Sequence[ClusterStore],
        relay: RelayServer,
        warn: Notify,
        skipped: int = 0,
        if_running: Sequence[Callable[[], None]] = (),
    ) -> None:
        super().__init__(scheduler, stores, grace=_GRACE_SECONDS)
        self._relay, self._warn, self._store_count = relay, warn, len(stores) + skipped
        self._if_running = list(if_running)
        self._lost_host_messages: set[str] = set()
        self._specs: dict[tuple[str, StorageSpec, Path | None], StorageSpec] = {}
        # The directories of this machine that a worker's host has written to without the relay.
        self._shared: set[tuple[str, str]] = set()
        self._pool: HostPool | None = None

    def open_stores(
        self,
        options: Sequence[SourceOptions],
        is_cancelled: Callable[[], bool],
        *,
        selects_replicas: bool,
        allow_minority: bool,
        old: Sequence[OldDisk] = (),
    ) -> Stores:
        stores = super().open_stores(
            options,
            is_cancelled,
            selects_replicas=selects_replicas,
            allow_minority=allow_minority,
            old=old,
        )
        stores.reported_absent = self._store_count - len(stores.sources)
        while self._if_running and any(source.is_live for source in stores.sources):
            self._if_running.pop()()
        return stores

    def among(self, cluster: RemoteCluster) -> TopologyExecutor:
        """Return a new executor on the same hosts, for only the stores of `cluster`."""
        stores = [store for store in self._stores if store.location in cluster.paths]
        if not stores:
            raise SourceError("none of the stores' hosts can be reached; check the hosts")
        return TopologyExecutor(self._scheduler, stores, self._relay, self._warn)

    def without_stores(
        self, work_dir: Path | None, *, is_low_priority: bool = True
    ) -> contextlib.closing[HostPool]:
        """Start workers on the same hosts for jobs that read no store, until the block ends."""
        self._pool = HostPool(
            self._scheduler,
            self._stores,
            self._storage_for,
            self._warn,
            work_dir,
            is_low_priority=is_low_priority,
        )
        return contextlib.closing(self._pool)

    def on_each_store[T](
        self,
        function: Callable[[SourceOptions, Callable[[], bool]], T],
        options: SourceOptions,
        is_cancelled: Callable[[], bool],
    ) -> dict[Path, T]:
        """Call a picklable function with each store's options on its host, all at once.

        Return the results by store location (HOST:DIRECTORY). The stores of a lost host have no
        result, and are left out from then on.
        """
        scheduler, found = self._scheduler, {}
        scheduler.look()

        def call(store: ClusterStore) -> None:
            for worker in (each for each in scheduler.workers if store.id in each.slots):
                with contextlib.suppress(WorkerLostError), contextlib.ExitStack() as stack:
                    about = scheduler.ask_about(worker)
                    agent = RemoteAgent(scheduler, worker, about, store, is_cancelled)
                    stack.callback(close_agents, scheduler, [agent])
                    own = replace(for_agent(options), path=store.path)
                    found[store.location] = agent.ask(WorkerStore.call, function, own)

        with Threads(len(self._stores)) as threads:
            list(threads.map(call, self._stores))
        self._stores = [store for store in self._stores if store.location in found]
        return found

    def _report_left_out(self, failed: StoreFailedError) -> None:
        self._warn(f"{failed.cause}; continuing without this store. Check it before the next run")

    def _no_worker_message(self, own: Readers) -> str:
        message = f"{own.store.label}: the process that read the store was lost ({own.loss_reason})"
        if message not in self._lost_host_messages:
            self._lost_host_messages.add(message)
            self._warn(
                f"{message}; other processes take over its work. Check the host before the next run"
            )
        return message

    def _storage_for(
        self, agent: RemoteAgent, spec: StorageSpec, staging: Path | None
    ) -> StorageSpec:
        directory = agent.worker.address, spec.path
        is_reader = self._pool is not None and self._pool.is_reader(agent.worker, spec)
        is_read = staging is None and (is_reader or directory in self._shared)
        if (spec.scheme != "local" or is_read) and not spec.overlay:
            return spec
        key = agent.worker.address, spec, staging
        if key not in self._specs:
            own = spec
            if spec.scheme == "local" and (staging is None or not _is_shared(agent, staging)):
                own = self._relay.offer(spec, staging)
            elif spec.scheme == "local":
                self._shared.add(directory)
            if spec.overlay:
                holder = StorageSpec("local", str(Path(spec.overlay).parent))
                own = replace(own, overlay_holder=self._relay.offer(holder, None))
            if spec.overlay_source and spec.overlay_source.scheme == "local":
                own = replace(own, overlay_source=self._relay.offer(spec.overlay_source, None))
            self._specs[key] = own
        return self._specs[key]


def _is_shared(agent: RemoteAgent, folder: Path) -> bool:
    """Return whether a host sees this machine's directory `folder`, as the same user."""
    probe = folder / f"probe-{uuid4().hex}"
    probe.touch()
    try:
        return agent.ask(WorkerStore.owns_file, probe)
    except WorkerDiedError:
        return False  # the job that is sent next reports the loss, and is repeated elsewhere
    finally:
        probe.unlink()


@contextlib.contextmanager
def topology_executor(
    cluster: RemoteCluster,
    warn: Notify,
    storage: StorageSpec | None = None,
    required_modules: Sequence[str] = (),
    other_storage: StorageSpec | None = None,
) -> Iterator[TopologyExecutor]:
    """Start temporary workers on the cluster's hosts, and yield an executor that uses them.

    `warn` is called for each host or store that is left out. The hosts will access `storage` and
    `other_storage`, and `required_modules` are further optional libraries that they need. Raise
    UsageError if a host is not set up correctly, and BkctlError if all hosts are down.
    """
    import_dask("--topology", has_web_pages=False)
    try:
        from bkctl.remote.topology.deployment import DeploymentRequest, deployed
        from bkctl.remote.topology.ssh import SshClient
    except ImportError:
        raise missing_library("--topology", "asyncssh>=2.26") from None
    hosts = cluster.topology.hosts
    storages = [each for each in (storage, other_storage) if each is not None]
    schemes = sorted({each.scheme for each in storages})
    pairs = [(host, instance) for host in hosts for instance in host.instances]
    stores = {pair: _store(number, *pair) for number, pair in enumerate(pairs, 1)}

    def resources(host: Host, greeting: Greeting) -> dict[str, int]:
        jobs = cluster.jobs_on(greeting, len(host.instances))
        return {f"{RESOURCE}{stores[host, each].id}": jobs for each in host.instances}

    modules = [name for each in schemes for name in _MODULES_BY_SCHEME.get(each, ())]
    with contextlib.ExitStack() as stack:
        relay = stack.enter_context(RelayServer())
        request = DeploymentRequest(
            hosts,
            SshClient.load(cluster.login),
            ("distributed", *modules, *required_modules),
            resources,
            _storage_environment(storages),
            cluster.work_dir,
            relay,
            storage_access(storages),
        )
        deployment = stack.enter_context(deployed(request))
        down = list(deployment.down.values())
        if len(down) == len(hosts):
            raise BkctlError(f"cannot reach any host in {cluster.topology.path}: {'; '.join(down)}")
        for message in down:
            warn(f"{message}; continuing without its stores. Check it before the next run")
        up = [store for (host, _), store in stores.items() if host not in deployment.down]
        scheduler = stack.enter_context(Scheduler(deployment.address, deployment.security))
        yield TopologyExecutor(
            scheduler, up, relay, warn, len(stores) - len(up), cluster.if_running
        )


def _storage_environment(storages: Sequence[StorageSpec]) -> dict[str, str]:
    """Return the environment variables with which the hosts access `storages`."""
    names = (
        name for each in storages for name in _VARIABLES_BY_SCHEME.get(each.scheme, "").split()
    )
    environment = {name: os.environ[name] for name in names if name in os.environ}
    if buckets := [each for each in storages if each.scheme == "gcs"]:
        from bkctl.storage.gcs.client import credentials_for_hosts

        environment |= credentials_for_hosts(buckets)
    return environment


def _store(number: int, host: Host, instance: Instance) -> ClusterStore:
    place = StoreLocation("*", {"path": instance.data_dir})
    name = f"TiKV {instance.address}"
    return ClusterStore(number, (place,), name, host.name, instance.advertised_address)
