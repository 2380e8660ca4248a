"""Declare --topology and the SSH options, which read a cluster's stores on their own hosts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from msgspec import structs

from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.options.source.tls import TlsOptions
from bkctl.errors import UsageError
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.commands.options.source.store import SourceAccess
    from bkctl.remote.dask.host_pool import HostPool
    from bkctl.remote.topology.executor import RemoteCluster, TopologyExecutor
    from bkctl.remote.topology.topology_file import Topology
    from bkctl.storage.url import StorageSpec

AGAINST_CLUSTER = "(the topology)"
"""The value of `verify --against` if the option is specified without one."""

_INSTEAD = {
    "db": "the topology lists the stores",
    "against": "the topology lists the stores",
    "wal_dir": "each store's last_tikv.toml names that directory",
    "raft_dir": "each store's last_tikv.toml names that directory",
    "store_id": "each store records its own ID",
    "executor": "--topology starts its own Dask workers",
    "cluster": "the topology lists the stores",
    "part": "--topology backs up all stores in one run",
}


def is_topology_file(against: Sequence[str]) -> bool:
    """Return whether the values of `verify --against` name a topology file instead of stores."""
    return len(against) == 1 and against[0].endswith((".yaml", ".yml"))


class TopologyOptions(OptionGroup, frozen=True):
    """Stores on other hosts

    The options that name a TiUP cluster, and say how to log in to the hosts of its stores.
    """

    topology: Annotated[
        str | None,
        option(
            "--topology",
            metavar="NAME|FILE",
            help=(
                "Work on the hosts of a TiUP cluster, over SSH: each reads its own stores, or its "
                "share of a backup. Specify the cluster's name from tiup cluster list, its "
                "meta.yaml, or its topology file. bkctl copies itself to each host that does not "
                "have this version."
            ),
        ),
    ] = None
    exclude_host: Annotated[
        list[str] | None,
        option(
            "--exclude-host",
            metavar="HOST[:PORT]",
            help=(
                "Do not log in to this host of the topology, or with TiKV's port, skip only that "
                "instance. Can be repeated. Every Region still needs a quorum on the other stores."
            ),
        ),
    ] = None
    ssh_user: Annotated[
        str | None,
        option(
            "--ssh-user",
            metavar="USER",
            help="User to log in as on the stores' hosts. Default: the user in the topology.",
        ),
    ] = None
    ssh_key: Annotated[
        Path | None,
        option(
            "--ssh-key",
            metavar="FILE",
            help=(
                "SSH private key for the stores' hosts. Default: the key that TiUP keeps for the "
                "cluster; for a topology file, your SSH agent and default keys."
            ),
        ),
    ] = None
    ssh_known_hosts: Annotated[
        Path | None,
        option(
            "--ssh-known-hosts",
            metavar="FILE",
            help="File with the trusted SSH host keys. Default: ~/.ssh/known_hosts.",
        ),
    ] = None
    ssh_accept_new: Annotated[
        bool,
        option(
            "--ssh-accept-new",
            help=(
                "Trust and record the SSH host key of a host that is not known yet. A changed key "
                "is still refused."
            ),
        ),
    ] = False
    remote_bkctl: Annotated[
        str | None,
        option(
            "--remote-bkctl",
            metavar="PATH",
            help=(
                "Path of the bkctl program on the stores' hosts; nothing is copied then. Default: "
                "search PATH, /opt/bkctl/bin, ~/.local/bin and the path of this machine's "
                "virtual environment."
            ),
        ),
    ] = None
    no_remote_install: Annotated[
        bool,
        option(
            "--no-remote-install",
            help="Do not copy bkctl to the stores' hosts. Each host must have this version.",
        ),
    ] = False

    def stores(
        self,
        access: SourceAccess,
        pd: str | None,
        tls: TlsOptions,
        jobs: int | None = None,
        **conflicting: object,
    ) -> RemoteCluster | None:
        """Return the cluster of --topology for a command that reads its stores, or None.

        Raise UsageError if an option is set that cannot be used with --topology. Such options are
        looked for in `access`, and in `conflicting`, which has the command's own option values by
        name.
        """
        values = access.values() | conflicting
        for name, reason in _INSTEAD.items():
            if self.topology is not None and values.get(name):
                raise UsageError(
                    f"--{name.replace('_', '-')} cannot be used with --topology, because {reason}; "
                    "remove one of them"
                )
        return self.cluster(jobs, access.work_dir, pd, tls)

    def cluster(
        self, jobs: int | None, work_dir: Path | None, pd: str | None, tls: TlsOptions
    ) -> RemoteCluster | None:
        """Read the topology and return the cluster, or return None without --topology.

        `jobs` and `work_dir` are the values of --jobs and --work-dir, which apply on the hosts.
        `pd` and `tls` are the values of --pd and the TLS options. Raise UsageError if the topology
        is invalid.
        """
        if self.topology is None:
            return None
        from bkctl.clients.connections.routes import use_alternatives
        from bkctl.remote.topology.executor import RemoteCluster
        from bkctl.remote.topology.login import Login
        from bkctl.remote.topology.selection import select_instances
        from bkctl.remote.topology.topology_file import read_topology

        listed = read_topology(self.topology)
        use_alternatives(listed.alternatives)
        topology = select_instances(
            listed,
            self.exclude_host or (),
            lambda: _draining_stores(listed, pd, tls),
            lambda message: log.info("store_skipped", message),
        )
        login = Login(
            self.ssh_user or topology.user,
            self.ssh_key or topology.tiup_file("ssh/id_rsa"),
            self.ssh_known_hosts,
            self.ssh_accept_new,
            self.remote_bkctl,
            may_install=not self.no_remote_install and self.remote_bkctl is None,
            on_install=lambda message: log.info("remote_install", message),
        )
        return RemoteCluster(topology, login, jobs, work_dir)


def pd_of_topology(
    cluster: RemoteCluster, pd: str | None, tls: TlsOptions
) -> tuple[str | None, TlsOptions]:
    """Return the values of --pd and the TLS options, with defaults from the cluster's topology.

    If the topology's PD does not answer, return no address, so that the stores of a cluster that
    is down can still be read. That causes a warning only if one of them turns out to be running.
    """
    from bkctl.clients.pd_http.safe_point import fetch_gc_safe_point

    topology = cluster.topology
    tls = with_tiup_certificates(topology, tls)
    if topology.uses_tls and tls == TlsOptions():
        raise UsageError(
            f"{topology.path}: the cluster uses TLS. Pass its name from tiup cluster list to "
            "--topology to use TiUP's certificates, or specify --ca, --cert and --key"
        )
    if pd is not None or topology.pd is None:
        return pd, tls
    settings = tls.make()
    try:
        fetch_gc_safe_point(topology.pd, settings)
    except UsageError as e:
        log.info("notice", "PD does not answer, so the stores are read without it")
        message = (
            "TiKV is running, but bkctl is continuing without PD, so this machine's clock is used "
            f"and GC is not held back: {e}. Start PD, or let this machine reach it"
        )
        cluster.if_running.append(partial(log.warning, "pd_down", message))
        return None, tls
    return topology.pd, tls


def with_tiup_certificates(topology: Topology, tls: TlsOptions) -> TlsOptions:
    """Return `tls`, or the certificates that TiUP keeps for the cluster if no TLS option is set."""
    ca, cert, key = (
        topology.tiup_file(f"tls/{name}") for name in ("ca.crt", "client.crt", "client.pem")
    )
    if not topology.uses_tls or tls != TlsOptions() or ca is None:
        return tls
    return structs.replace(tls, ca=ca, cert=cert, key=key)


def _draining_stores(topology: Topology, pd: str | None, tls: TlsOptions) -> frozenset[str] | None:
    """Return the addresses of the scaled-in stores that still have replicas, if PD tells them."""
    from bkctl.clients.pd_http.store_states import fetch_store_states

    urls = pd or topology.pd
    if urls is None:
        return None
    return fetch_store_states(urls, with_tiup_certificates(topology, tls).make()).draining


def remote_workers(
    cluster: RemoteCluster,
    storage: StorageSpec | None = None,
    required_modules: Sequence[str] = (),
    other_storage: StorageSpec | None = None,
) -> AbstractContextManager[TopologyExecutor]:
    """Return a context manager that starts workers on the cluster's hosts, and stops them on exit.

    The hosts access `storage` and `other_storage`, and `required_modules` are the optional
    libraries that they need besides.
    """
    from bkctl.remote.topology.executor import topology_executor

    warn = partial(log.warning, "store_down")
    return topology_executor(cluster, warn, storage, required_modules, other_storage)


@contextmanager
def host_workers(cluster: RemoteCluster, storage: StorageSpec) -> Iterator[HostPool]:
    """Return a context manager that starts workers on the cluster's hosts to read backups.

    They access `storage`, and open no TiKV store.
    """
    with (
        remote_workers(cluster, storage) as executor,
        executor.without_stores(cluster.work_dir) as pool,
    ):
        yield pool
