"""`bkctl restore --topology`: selects the target cluster's hosts, its PD and its certificates."""

from __future__ import annotations

from typing import TYPE_CHECKING

import typer
from msgspec.structs import replace

from bkctl.commands.framework.config_file import value_origin
from bkctl.commands.options.topology import with_tiup_certificates
from bkctl.errors import UsageError

if TYPE_CHECKING:
    from bkctl.commands.restore.options import RestoreOptions
    from bkctl.remote.topology.executor import RemoteCluster


def with_target_hosts(
    ctx: typer.Context, options: RestoreOptions
) -> tuple[RestoreOptions, RemoteCluster | None]:
    """Return the options with the topology's PD and certificates, and the hosts of --topology.

    Like --pd, only a topology on the command line counts: a configured one is the cluster that is
    backed up. So are the configured hosts of --exclude-host.
    """
    hosts, fetching = options.hosts, options.fetching
    if hosts.topology is None or value_origin(ctx, "topology"):
        return options, None
    if options.directory.to is not None and not value_origin(ctx, "to"):
        raise UsageError(
            "--to and --topology cannot be used together; restore into either a directory or a "
            "cluster"
        )
    if options.cluster.as_new:
        raise UsageError(
            "--as-new compares the backup with the cluster on this machine, and cannot be used "
            "with --topology; specify the cluster with --pd"
        )
    if value_origin(ctx, "exclude_host"):
        hosts = replace(hosts, exclude_host=None)
    pd = None if value_origin(ctx, "pd") else options.cluster.pd
    remote = hosts.cluster(fetching.jobs, fetching.work_dir, pd, options.tls)
    assert remote is not None
    if (pd := pd or remote.topology.pd) is None:
        raise UsageError(f"{remote.topology.path} lists no PD; specify the cluster's --pd")
    tls = with_tiup_certificates(remote.topology, options.tls)
    return replace(options, cluster=replace(options.cluster, pd=pd), tls=tls), remote
