"""Creates resource groups and placement rules through PD's HTTP API.

    GET  /resource-manager/api/v1/config/groups      does not exist before PD 6.6
    POST /resource-manager/api/v1/config/group       creates or replaces one resource group
    PUT  /resource-manager/api/v1/config/group       changes one, if POST does not replace it
    POST /pd/api/v1/config/placement-rule?partial=true    replaces the given rule groups only
    GET  /pd/api/v1/config/replicate                 shows whether placement rules are enabled

All requests can be repeated. Source: PD's server/api and mcs/resourcemanager packages.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

from msgspec import Struct

from bkctl.clients.pd_http.pd_server import PdRouteMissingError, as_struct, ask_pd, send_to_pd
from bkctl.errors import UsageError
from bkctl.security import Tls

_RESOURCE_MANAGER = "/resource-manager/api/v1/config"


class _Replication(Struct, rename="kebab"):
    max_replicas: int = 3


class PdConfig(Struct, frozen=True):
    """A client that reads and changes PD's configuration through the servers at `urls`.

    All methods raise UsageError if a request fails.
    """

    urls: str
    tls: Tls | None

    def has_placement_rules_enabled(self) -> bool:
        """Return PD's setting `enable-placement-rules`."""
        return ask_pd(self.urls, "/pd/api/v1/config/replicate", _read_enabled, self.tls)

    def max_replicas(self) -> int:
        """Return the number of replicas that a Region has by default."""
        read = as_struct(_Replication)
        return ask_pd(self.urls, "/pd/api/v1/config/replicate", read, self.tls).max_replicas

    def has_resource_manager(self) -> bool:
        """Return whether this version of PD supports resource groups."""
        try:
            return ask_pd(self.urls, f"{_RESOURCE_MANAGER}/groups", lambda groups: True, self.tls)
        except PdRouteMissingError:
            return False

    def put_resource_group(self, group: Mapping[str, object]) -> None:
        """Create a resource group, or replace the one with the same name."""
        path, content = f"{_RESOURCE_MANAGER}/group", json.dumps(group).encode()
        try:
            send_to_pd(self.urls, "POST", path, content, self.tls)
        except UsageError as e:
            # PD 6.6 to 7.1.1, and 7.2, do not replace a group, and `default` always exists.
            if "group already exists" not in str(e):
                raise
            send_to_pd(self.urls, "PUT", path, content, self.tls)

    def put_rule_groups(self, groups: Sequence[Mapping[str, object]]) -> None:
        """Create or replace these placement rule groups, and leave all others as they are."""
        path = "/pd/api/v1/config/placement-rule?partial=true"
        send_to_pd(self.urls, "POST", path, json.dumps(groups).encode(), self.tls)


def _read_enabled(document: object) -> bool:
    if not isinstance(document, dict):
        raise ValueError(
            "the server's response contains no replication settings, so the server is probably "
            "not PD"
        )
    return document.get("enable-placement-rules") in ("true", True)
