"""Choose where a backup runs: in local processes, or on Dask workers on several machines."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from msgspec import Struct

from bkctl.commands.framework.declare import option, required
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.options.source.topology import TopologyOptions, remote_workers
from bkctl.errors import UsageError

if TYPE_CHECKING:
    from bkctl.backup.request import BackupRequest
    from bkctl.remote.dask.cluster_file import ClusterStore
    from bkctl.remote.topology.executor import RemoteCluster
    from bkctl.source.workers import Executor

    type RemoteStoreSet = "DaskChoice | RemoteCluster"
    """Stores on other machines, which are listed either by --cluster or by --topology."""

_DASK = re.compile(r"dask(?P<tls>\+tls)?://(?P<place>[^/?#@\s]+:\d{1,5})/?")


class Executors(OptionGroup, frozen=True):
    """Execution

    The options that choose whether a backup runs on this machine or on Dask workers.
    """

    executor: Annotated[
        str,
        option(
            "--executor",
            metavar="local|dask://HOST:PORT",
            help=(
                "Where to run the backup: on this machine, or on Dask workers on the stores' "
                "machines. Dask requires --cluster. Use dask+tls:// to connect with TLS."
            ),
        ),
    ] = "local"
    cluster: Annotated[
        Path | None,
        option(
            "--cluster",
            metavar="FILE",
            help=(
                "TOML file that lists each store's ID and data directory, for a backup on Dask "
                "workers (--executor). Start each worker with a resource that names its store: "
                "--resources store-1=2 lets it read store 1 with 2 jobs."
            ),
        ),
    ] = None
    hosts: TopologyOptions = TopologyOptions()

    def choice(self, others: dict[str, object]) -> DaskChoice | None:
        """Parse --executor and --cluster into the settings for a backup on Dask workers.

        Return None if the backup runs on this machine. `others` has the backup's option values by
        name. Raise UsageError if the user combined Dask with one that it does not support.
        """
        if self.executor == "local":
            if self.cluster is not None:
                raise UsageError(
                    "--cluster requires --executor dask://HOST:PORT. To back up local "
                    "stores, remove --cluster and use --db"
                )
            return None
        match = _DASK.fullmatch(self.executor)
        if match is None:
            raise UsageError(
                f"--executor {self.executor[:80]!a} is neither local nor dask://HOST:PORT. "
                "Specify one of these, or dask+tls://HOST:PORT to connect to Dask over TLS"
            )
        for name, alternative in _INSTEAD.items():
            if others[name]:
                option_name = "--" + name.replace("_", "-")
                raise UsageError(
                    f"{option_name} cannot be used with --executor dask://; {alternative}"
                )
        from bkctl.remote.dask.cluster_file import read_cluster

        stores = read_cluster(required("--cluster", self.cluster))
        scheme = "tls" if match["tls"] else "tcp"
        return DaskChoice(f"{scheme}://{match['place']}", stores)


class DaskChoice(Struct, frozen=True):
    """The settings of a backup on Dask: the scheduler's address and the TiKV stores to back up."""

    address: str
    stores: tuple[ClusterStore, ...]

    @property
    def paths(self) -> list[Path]:
        """The data directory of each store, as listed in the --cluster file."""
        return [store.path for store in self.stores]

    @property
    def is_encrypted(self) -> bool:
        """Whether the connection to the scheduler uses TLS."""
        return self.address.startswith("tls://")


_INSTEAD = {
    "db": "list the stores in the --cluster file",
    "wal_dir": "set wal-dir in the --cluster file",
    "raft_dir": "set raft-dir in the --cluster file",
    "jobs": "set the number of jobs when you start each Dask worker: --resources store-4=2",
    "store_id": "the store IDs come from the --cluster file",
}


@contextmanager
def local_workers(request: BackupRequest, jobs: int) -> Iterator[Executor]:
    """Start all processes of a local backup, and yield an executor for its `jobs` workers.

    Enter the block before contacting PD: processes can be forked only until gRPC or a progress
    display starts a thread. Each store also gets three subprocesses, for its WAL, its Raft log and
    its queries.
    """
    from bkctl.process.workers.helper import spare_helpers
    from bkctl.source.workers import backup_workers

    if request.others:  # Otherwise, each store's helper would load these modules again.
        import_module("bkctl.raft.raft_apply.apply_process")
    with backup_workers(jobs) as workers, spare_helpers(3 * (1 + len(request.others))):
        yield workers


def dask_workers(
    choice: RemoteStoreSet, request: BackupRequest
) -> AbstractContextManager[Executor]:
    """Return a context manager that provides the workers for stores on other machines.

    Raise UsageError if Dask is unavailable, or if secrets would be sent to it unencrypted.
    """
    if not isinstance(choice, DaskChoice):
        return remote_workers(choice, request.storage)
    if not choice.is_encrypted:
        _refuse_secrets(request)
    from bkctl.remote.dask.executor import dask_executor

    return dask_executor(choice.address, choice.stores)


def _refuse_secrets(request: BackupRequest) -> None:
    """Raise UsageError if the backup request holds secrets that would reach Dask without TLS.

    The secrets are the storage credentials and the backup encryption key. Call this only for an
    unencrypted connection.
    """
    found = request.storage.secret_options
    if request.cipher is not None:
        found.append("the backup encryption key")
    if found:
        secret_name = found[0]
        raise UsageError(
            f"{secret_name} would be sent to the Dask workers unencrypted; use --executor "
            "dask+tls://HOST:PORT. Storage credentials can also be set in the workers' "
            "environment instead of the URL"
        )
