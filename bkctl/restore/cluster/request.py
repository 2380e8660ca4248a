"""Defines the options of a restore into a running cluster."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.clients.ingest.importing import Guard, unguarded
from bkctl.clients.tikv import StoreClient
from bkctl.restore.cluster.checks.preflight import Layout
from bkctl.restore.cluster.ingest import Loader, loader_for, throttle
from bkctl.restore.plan import RestoreRequest
from bkctl.security import Tls
from bkctl.storage.url import StorageSpec

if TYPE_CHECKING:
    from bkctl.remote.dask.host_pool import HostPool

DEFAULT_REGION_SIZE = 96 << 20
TIMEOUT_SECONDS = 120.0


class ClusterRequest(Struct, frozen=True):
    """The options of a restore into a running cluster.

    - `what`: selects the backup and its keys; its target directory is ignored.
    - `pd`: the address of the cluster's PD.
    - `into_nonempty`: restore even if the cluster already has data in the key ranges.
    - `resume`: continue an interrupted restore.
    - `checkpoint_storage`: where its progress is recorded, or None for the default directory.
    - `read_back`: afterwards, compare the cluster's data with the backup. If it is None, that is
      done wherever no client can have written, and TiDB does not check exact copies of tables.
    - `region_size`: the approximate size in bytes to which Regions are split.
    - `deadline`: how many seconds to retry a Region that rejects data.
    - `disable_ttl`: restore TiDB's tables with TTL_ENABLE='OFF'.
    - `hosts`: the workers that load the data in place of this machine, if they can.
    - `command`: the command line for advice, without the options that select a backup or its keys,
      or that apply to only one step of a restore.
    """

    what: RestoreRequest
    pd: str
    tls: Tls | None = None
    into_nonempty: bool = False
    resume: bool = False
    checkpoint_storage: StorageSpec | None = None
    read_back: bool | None = None
    region_size: int = DEFAULT_REGION_SIZE
    deadline: float = TIMEOUT_SECONDS
    disable_ttl: bool = True
    hosts: HostPool | None = None
    command: str = "bkctl restore"

    def loader(
        self, stores: StoreClient, layout: Layout, folder: Path, guard: Guard = unguarded
    ) -> Loader:
        """Return a loader for this machine, with the restore's rate limit and retry deadline."""
        take = throttle(stores, folder, self.what.fetching.rate_limit)
        return loader_for(stores, layout, take, self.deadline, guard, self.what.backup.storage)
