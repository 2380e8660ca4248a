"""Turn the options of `bkctl verify` into the stores to compare with, and the hosts to work on."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING

import typer
from msgspec import Struct, structs

from bkctl.commands.framework.config_file import value_origin
from bkctl.commands.framework.declare import notify, required
from bkctl.commands.options.source.region_map import region_map_loader
from bkctl.commands.options.source.store_choice import overridden_options, with_defaults
from bkctl.commands.options.source.topology import (
    AGAINST_CLUSTER,
    is_topology_file,
    pd_of_topology,
    remote_workers,
)
from bkctl.commands.runtime.backup_hosts import backup_hosts, forget_stores, typed_cluster
from bkctl.commands.verify.options import VerifyOptions
from bkctl.errors import UsageError
from bkctl.store.datadir.priority import Priority

if TYPE_CHECKING:
    from bkctl import security
    from bkctl.remote.topology.backup_hosts import BackupHosts
    from bkctl.remote.topology.executor import RemoteCluster
    from bkctl.storage.url import StorageSpec
    from bkctl.verify.against.comparison_plan import Against


class ComparedStores(Struct, frozen=True):
    """The stores with which `bkctl verify` compares backups, if any.

    It also holds their TiUP cluster, and the name of their Region map for messages.
    """

    against: Against | None
    remote: RemoteCluster | None
    region_map: str
    priority: Priority = Priority.AUTO

    @contextlib.contextmanager
    def reached(
        self, spec: StorageSpec, log: StorageSpec | None
    ) -> Iterator[tuple[Against | None, BackupHosts | None]]:
        """Start the workers of --topology; yield (stores to compare with, hosts to read backups).

        The hosts get access to the repository `spec` and the log backup `log`. Without a topology,
        the hosts are None.
        """
        remote, against = self.remote, self.against
        if remote is None:
            yield against, None
            return
        with (
            remote_workers(remote, spec, other_storage=log) as executor,
            backup_hosts(executor, remote, self.priority, warns=against is None) as hosts,
        ):
            yield against and structs.replace(against, remote=executor), hosts


def _no_stores(ctx: typer.Context, options: VerifyOptions) -> ComparedStores:
    """Return the settings for --no-against, which compares the backups with no store.

    If --topology is on the command line, its hosts still read the backup files.
    """
    if ctx.params.get("against") and not value_origin(ctx, "against"):
        raise UsageError("--against and --no-against cannot be used together; remove one of them")
    forget_stores(ctx)
    remote = typed_cluster(ctx, options.hosts, options.jobs, options.access.work_dir)
    return ComparedStores(None, remote, "", options.access.priority)


def compared_stores(ctx: typer.Context, options: VerifyOptions) -> ComparedStores:
    """Return the stores that the options name. Raise UsageError if the options conflict."""
    if options.no_against:
        return _no_stores(ctx, options)
    # A configured topology is still needed for an --against without a directory.
    options = with_defaults(options, overridden_options(ctx) - {"topology"})
    access, against, region_map = options.access, options.against, options.region_map
    remote, pd, tls = _remote_cluster(ctx, options), options.pd, options.tls
    if remote is not None:
        pd, tls = pd_of_topology(remote, pd, tls)
        region_map = region_map or "store"
    openings = access.openings(against if remote is None else remote.paths, name="--against")
    secured = tls.make() if pd else None
    openings = access.with_proofs(openings, pd, secured)
    if len(openings) > 1 and region_map not in (None, "store"):
        raise UsageError(
            "when several stores are read, Regions must come from the stores' own records; "
            "specify --region-map store, or remove --region-map"
        )
    stores = None
    if openings:
        from bkctl.verify.against.comparison_plan import Against

        load = region_map_loader(region_map or "store", pd=pd, tls=secured)
        stores = Against(
            openings[0],
            None if region_map is None else load,
            tuple(openings[1:]),
            selects_replicas=region_map == "store",
            allow_minority=access.allow_minority,
            safe_point=partial(_safe_point, options.gc_safe_point, pd, secured),
        )
    return ComparedStores(stores, remote, region_map or "", access.priority)


def _remote_cluster(ctx: typer.Context, options: VerifyOptions) -> RemoteCluster | None:
    """Return the TiUP cluster to compare backups with, or None if the stores are local or absent.

    A topology in the configuration file or the environment is usually meant for `bkctl backup`. It
    therefore applies only if --against is specified without a directory.
    """
    hosts, against = options.hosts, options.against
    if against and is_topology_file(against):
        hosts, against = structs.replace(hosts, topology=against[0]), None
    elif against == [AGAINST_CLUSTER]:
        required("--topology", hosts.topology)
        against = None
    elif value_origin(ctx, "topology"):
        return None
    return hosts.stores(options.access, options.pd, options.tls, options.jobs, against=against)


def _safe_point(given: int | None, pd: str | None, tls: security.Tls | None) -> int | None:
    """Return the GC safe point from --gc-safe-point or PD, or None if it is unknown."""
    if given is not None or pd is None:
        return given
    from bkctl.clients.pd_http.safe_point import fetch_gc_safe_point

    try:
        return fetch_gc_safe_point(pd, tls)
    except UsageError as e:
        notify(
            f"cannot get the GC safe point from PD: {e}. Check --pd, or specify --gc-safe-point "
            "instead"
        )
        return None
