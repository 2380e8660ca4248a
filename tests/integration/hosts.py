"""Give each store of a real cluster an SSH host of its own on loopback."""

from __future__ import annotations

import os
import shlex
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bkctl.process.host.single_file import UNPACK_DIR_VARIABLE
from tests.integration.cluster import Cluster
from tests.support.ssh_hosts import SshHosts


@contextmanager
def hosts_of(
    cluster: Cluster, *, names_pd: bool = False, from_source: bool = False
) -> Iterator[tuple[SshHosts, list[object]]]:
    """Yield the hosts, and the options with which a command uses them.

    The hosts run the single file if `BKCTL_CLUSTER_HOST_FILE` names it. That file ignores
    `PYTHONPATH`, so a test that changes the hosts' code needs `from_source`.
    """
    with SshHosts(Path(tempfile.mkdtemp(prefix="hosts", dir=cluster.home))) as hosts:
        if not from_source and (single_file := os.environ.get("BKCTL_CLUSTER_HOST_FILE")):
            program = shlex.quote(str(Path(single_file).resolve()))
            # The file unpacks itself once per cluster, because that takes ten CPU seconds.
            setting = f"{UNPACK_DIR_VARIABLE}={shlex.quote(str(cluster.home / 'unpacked'))}"
            hosts.program.write_text(f'#!/bin/sh\n{setting} exec {program} "$@"\n')
        if names_pd:
            hosts.pd_ports = [int(each.rpartition(":")[2]) for each in cluster.pd.split(",")]
        for name, store in zip(cluster.store_names, cluster.stores, strict=True):
            hosts.add([store], first_port=int(cluster.address(name).rpartition(":")[2]))
        login = "--ssh-key", hosts.cluster_dir / "ssh/id_rsa", "--ssh-accept-new"
        known = "--ssh-known-hosts", hosts.home / "known_hosts"
        yield hosts, ["--topology", hosts.cluster_dir / "meta.yaml", *login, *known]
