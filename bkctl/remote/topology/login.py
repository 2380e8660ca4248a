"""Describe how bkctl logs in to the stores' hosts, and where it looks for bkctl there."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path

from msgspec import Struct

from bkctl.process.host.single_file import running_single_file

INSTALL_DIR = "/opt/bkctl"
"""The virtual environment that the manual installs bkctl into."""


class Login(Struct, frozen=True):
    """The SSH settings for all hosts of a cluster.

    - `key`: the private key, or None to use the SSH agent and the user's default keys.
    - `known_hosts`: the file of trusted host keys, or None for OpenSSH's default files.
    - `accepts_new_hosts`: whether the key of an unknown host is trusted and recorded.
    - `program`: the path of bkctl on the hosts, or None to search the usual places.
    - `may_install`: whether bkctl may be copied to a host that does not have this version.
    - `on_install`: called with a message before each copy.
    """

    user: str
    key: Path | None = None
    known_hosts: Path | None = None
    accepts_new_hosts: bool = False
    program: str | None = None
    may_install: bool = True
    on_install: Callable[[str], None] = lambda _: None

    @property
    def known_hosts_file(self) -> Path:
        """The file in which host keys are looked up first, and new ones are recorded."""
        return self.known_hosts or Path(os.path.expanduser("~/.ssh/known_hosts"))

    @property
    def programs(self) -> tuple[str, ...]:
        """The places on a host at which bkctl is looked for, in order."""
        if self.program is not None:
            return (self.program,)
        usual = ["bkctl", f"{INSTALL_DIR}/bin/bkctl", "~/.local/bin/bkctl"]
        if running_single_file() is None:  # the hosts may have the same virtual environment
            usual.append(str(Path(sys.executable).with_name("bkctl")))
        return tuple(dict.fromkeys(usual))
