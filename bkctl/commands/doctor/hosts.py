"""Examine the stores of a TiUP cluster on their own hosts, for `bkctl doctor --topology`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.commands.backup.executors import Executors
from bkctl.commands.backup.options import BackupOptions
from bkctl.commands.options.tls import TlsOptions
from bkctl.commands.options.topology import TopologyOptions
from bkctl.process.phases import phase

if TYPE_CHECKING:
    from bkctl.doctor.diagnosis import Rescue
    from bkctl.doctor.store_check import StoreCheck
    from bkctl.remote.topology.executor import RemoteCluster, TopologyExecutor
    from bkctl.store.open_store import SourceOptions


class Hosts(Struct, frozen=True):
    """A cluster, and the options with which the user has named it."""

    cluster: RemoteCluster
    options: TopologyOptions
    tls: TlsOptions

    def check(
        self,
        stores: Sequence[SourceOptions],
        executor: TopologyExecutor,
        is_cancelled: Callable[[], bool],
    ) -> list[StoreCheck]:
        """Check all stores at once, each on its host; a host that is down is a finding."""
        from bkctl.doctor.store_check import StoreCheck, check_store

        with phase("checking the files of the stores"):
            found = executor.on_each_store(check_store, stores[0], is_cancelled)
        return [
            replace(found[store.path], options=store)
            if store.path in found
            else StoreCheck(store, 0, False, error=f"{store.path}: its host cannot be reached")
            for store in stores
        ]

    def backup_options(self, rescue: Rescue, local: BackupOptions) -> BackupOptions:
        """Return the options `local` of a rescue, with its stores named by the topology."""
        excluded = [*(self.options.exclude_host or ()), *self._left_out(rescue)]
        hosts = replace(self.options, exclude_host=excluded or None)
        return replace(local, db=None, executors=Executors(hosts=hosts), tls=self.tls)

    def cluster_of(self, rescue: Rescue) -> RemoteCluster:
        """Return the cluster with only the stores of `rescue`."""
        from bkctl.remote.topology.selection import select_instances

        listed = self.cluster.topology
        kept = [each.advertised_address for host in listed.hosts for each in host.instances]
        topology = select_instances(listed, self._left_out(rescue), lambda: kept, lambda _: None)
        return replace(self.cluster, topology=topology)

    def _left_out(self, rescue: Rescue) -> list[str]:
        used = {store.options.path for store in rescue.stores}
        instances = (each for host in self.cluster.topology.hosts for each in host.instances)
        return [
            each.address
            for each, path in zip(instances, self.cluster.paths, strict=True)
            if path not in used
        ]
