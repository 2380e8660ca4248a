"""Run a command against simulated SSH hosts."""

from __future__ import annotations

from tests.support.console import bkctl


def run(hosts, *arguments, accepts_new=True):
    trust = ["--ssh-accept-new"] if accepts_new else []
    environment = {"HOME": str(hosts.home), "TIUP_HOME": "", "SSH_AUTH_SOCK": ""}
    return bkctl(*arguments, "--topology", "prod", *trust, env=environment)
