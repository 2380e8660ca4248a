"""Deploy a cluster's topology on simulated SSH hosts."""

from __future__ import annotations

import contextlib

from tests.support.console import bkctl
from tests.support.ssh_hosts import SshHosts


def environment(hosts):
    return {"HOME": str(hosts.home), "TIUP_HOME": "", "SSH_AUTH_SOCK": ""}


@contextlib.contextmanager
def deployed(folder, stores):
    """Yield a function that runs a command with --topology; all of them share one deployment."""
    with SshHosts(folder) as hosts:
        for store in stores:
            hosts.add([store])

        def run(*arguments):
            with hosts.shared_workers():
                options = "--topology", "prod", "--ssh-accept-new", "--json"
                return bkctl(*arguments, *options, env=environment(hosts))

        run.processes = hosts.processes
        yield run
