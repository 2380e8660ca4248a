"""Select the TiKV instances of a topology whose stores are read.

`tiup cluster scale-in` marks an instance `offline: true` at once, and the entry stays until `tiup
cluster prune`. In between, PD first moves the store's replicas away, which can take hours. Until
then they count for their Regions' quorums. Afterwards, the host may be gone or reinstalled. Only
PD can tell which is the case, so without PD the store is read if it can be.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from msgspec import structs

from bkctl.errors import UsageError
from bkctl.remote.topology.topology_file import Host, Instance, Topology

_MAX_NAMES_SHOWN = 20


def select_instances(
    topology: Topology,
    excluded: Sequence[str],
    draining: Callable[[], Collection[str] | None],
    report: Callable[[str], None],
) -> Topology:
    """Return `topology` without the excluded and the offline instances, and report each of them.

    `excluded` has the values of --exclude-host. `draining` returns the addresses of the scaled-in
    stores that still have replicas, which are kept, or None if they are unknown. Raise UsageError
    for an unknown name, or if no instance is left.
    """
    pairs = [(host, instance) for host in topology.hosts for instance in host.instances]
    unwanted = _excluded_names(topology, excluded)
    reasons = {
        (host, instance): "--exclude-host names it"
        for host, instance in pairs
        if unwanted & _names(host, instance)
    }
    offline = [pair for pair in pairs if pair[1].is_offline and pair not in reasons]
    needed = draining() if offline else ()
    for host, instance in offline:
        is_reused = any(
            e.data_dir == instance.data_dir and not e.is_offline for e in host.instances
        )
        if is_reused or (needed is not None and instance.advertised_address not in needed):
            reasons[host, instance] = "it was scaled in (offline: true)"
    if len(reasons) == len(pairs):
        raise UsageError(
            f"{topology.path}: every TiKV instance is excluded by --exclude-host or marked "
            "offline: true, so there is no store to read; exclude fewer hosts"
        )
    for (_, instance), reason in reasons.items():
        report(f"skipping TiKV {instance.address}, because {reason}")
    hosts = (
        structs.replace(
            host, instances=tuple(each for each in host.instances if (host, each) not in reasons)
        )
        for host in topology.hosts
    )
    return structs.replace(topology, hosts=tuple(host for host in hosts if host.instances))


def _excluded_names(topology: Topology, values: Sequence[str]) -> set[str]:
    names = {name.strip().lower() for value in values for name in value.split(",")} - {""}
    known = {
        name for host in topology.hosts for each in host.instances for name in _names(host, each)
    }
    if unknown := sorted(names - known):
        listed = [each.address for host in topology.hosts for each in host.instances]
        more = ", ..." if len(listed) > _MAX_NAMES_SHOWN else ""
        raise UsageError(
            f"--exclude-host {unknown[0][:80]!a}: {topology.path} has no such TiKV host. Specify "
            f"the HOST or HOST:PORT of one of {', '.join(listed[:_MAX_NAMES_SHOWN])}{more}"
        )
    return names


def _names(host: Host, instance: Instance) -> set[str]:
    """Return the names under which an instance or its host appears in TiUP and in messages."""
    service_host = instance.address.rpartition(":")[0]
    location = f"{host.name}:{instance.data_dir}"
    names = host.name, str(host), instance.address, service_host, service_host.strip("[]"), location
    return {name.lower() for name in names}
