"""Describe how bkctl logs in to the stores' hosts, and where it looks for bkctl there."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from msgspec import Struct

from bkctl import __version__
from bkctl.backup.topology import protocol

INSTALL_DIR = "/opt/bkctl"
"""The virtual environment that the manual installs bkctl into."""

# Arguments: the wanted version, the required modules, and then the programs to try.
_START_WORKER = f"""\
wanted="bkctl $1" modules=$2 other=
shift 2
for program do
  case $program in "~/"*) program=$HOME${{program#"~"}};; esac
  version=$("$program" --version 2>/dev/null </dev/null) || continue
  case $version in "$wanted"|"$wanted "*) exec "$program" {protocol.COMMAND} $modules;; esac
  other=${{other:-"$version at $program"}}
done
echo
echo "{protocol.PREFIX}{protocol.NOT_FOUND}$other"
"""


class Login(Struct, frozen=True):
    """The SSH settings for all hosts of a cluster.

    - `key`: the private key, or None to use the SSH agent and the user's default keys.
    - `known_hosts`: the file of trusted host keys, or None for OpenSSH's default files.
    - `accepts_new_hosts`: whether the key of an unknown host is trusted and recorded.
    - `program`: the path of bkctl on the hosts, or None to search the usual places.
    - `may_install`: whether bkctl may be copied to a host that does not have this version.
    """

    user: str
    key: Path | None = None
    known_hosts: Path | None = None
    accepts_new_hosts: bool = False
    program: str | None = None
    may_install: bool = True

    @property
    def known_hosts_file(self) -> Path:
        """The file in which host keys are looked up first, and new ones are recorded."""
        return self.known_hosts or Path(os.path.expanduser("~/.ssh/known_hosts"))

    @property
    def programs(self) -> tuple[str, ...]:
        """The places on a host at which bkctl is looked for, in order."""
        if self.program is not None:
            return (self.program,)
        same_as_here = str(Path(sys.executable).with_name("bkctl"))
        usual = ("bkctl", f"{INSTALL_DIR}/bin/bkctl", "~/.local/bin/bkctl", same_as_here)
        return tuple(dict.fromkeys(usual))

    def worker_command(self, required_modules: Sequence[str]) -> str:
        """Return the shell command that finds this bkctl version on a host and starts its worker.

        The command contains nothing from the topology file.
        """
        arguments = [__version__, " ".join(required_modules), *self.programs]
        return "exec " + shlex.join(["sh", "-c", _START_WORKER, "bkctl", *arguments])
