"""Apply --topology in the commands in which it names the hosts that read a backup."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from bkctl.commands.framework.config_file import value_origin
from bkctl.commands.options.source.tls import TlsOptions
from bkctl.commands.options.source.topology import TopologyOptions, remote_workers
from bkctl.commands.runtime.remedies import PARAMS
from bkctl.store.datadir.priority import Priority
from bkctl.ui.terminal import log
from bkctl.verdict.notice import Message, is_routine

if TYPE_CHECKING:
    from bkctl.remote.topology.backup_hosts import BackupHosts
    from bkctl.remote.topology.executor import RemoteCluster, TopologyExecutor
    from bkctl.storage.url import StorageSpec


def typed_cluster(
    ctx: typer.Context, hosts: TopologyOptions, jobs: int | None, work_dir: Path | None
) -> RemoteCluster | None:
    """Return the cluster of a --topology on the command line, or None.

    A configured topology is meant for the commands that read stores, and its hosts may be gone.
    """
    if value_origin(ctx, "topology"):
        return None
    return hosts.cluster(jobs, work_dir, None, TlsOptions())


def forget_stores(ctx: typer.Context) -> None:
    """Record that the command reads no store, so that its errors do not advise `bkctl doctor`."""
    ctx.meta[PARAMS] = ctx.meta.get(PARAMS, {}) | dict.fromkeys(("topology", "against", "db"))


@contextlib.contextmanager
def reading_hosts(
    cluster: RemoteCluster | None,
    storage: StorageSpec,
    other_storage: StorageSpec | None = None,
    required_modules: Sequence[str] = (),
    priority: Priority = Priority.AUTO,
) -> Iterator[BackupHosts | None]:
    """Log in to the hosts of `cluster`, and yield workers there that read backups.

    Yield None if `cluster` is None.
    """
    if cluster is None:
        yield None
        return
    with (
        remote_workers(cluster, storage, required_modules, other_storage) as executor,
        backup_hosts(executor, cluster, priority) as hosts,
    ):
        yield hosts


def backup_hosts(
    executor: TopologyExecutor,
    cluster: RemoteCluster,
    priority: Priority = Priority.AUTO,
    *,
    warns: bool = True,
) -> contextlib.closing[BackupHosts]:
    """Return a context manager for the hosts that read backups.

    If this machine has to read the backups instead, a message is logged. With `warns`, it is a
    warning, unless the hosts merely do not mount a directory.
    """
    from bkctl.remote.topology.backup_hosts import BackupHosts

    # No store is opened that could show whether TiKV is running.
    is_low = priority.is_low(is_live=True)
    start = partial(executor.without_stores, cluster.work_dir, is_low_priority=is_low)

    def notify(message: Message) -> None:
        is_warning = warns and not is_routine(message)
        (log.warning if is_warning else log.info)("read_locally", str(message))

    return contextlib.closing(BackupHosts(start, notify))
