"""Tell the storage code on a topology's host where it runs, and what the coordinator has sent."""

from __future__ import annotations

import os

from msgspec import Struct, json

HOST_VARIABLE = "_BKCTL_HOST"


class OnHost(Struct, frozen=True):
    """The host on which this process runs. All fields are empty on the coordinator.

    - `ca_files`: the paths of the CA certificates, by the URL option `ca`, or "" for the default.
    - `profile`: the coordinator's AWS_PROFILE.
    - `proxy_problem`: why the coordinator's proxy did not help this host to reach the storage.
    """

    name: str = ""
    ca_files: dict[str, str] = {}
    profile: str = ""
    proxy_problem: str = ""

    def announce(self) -> None:
        """Make this the result of `this_host`, here and in new child processes."""
        os.environ[HOST_VARIABLE] = json.encode(self).decode()


def this_host() -> OnHost:
    """Return what the host's worker has announced."""
    return json.decode(os.environ.get(HOST_VARIABLE, "{}"), type=OnHost)
