"""Creates resource groups and placement rules through PD's HTTP API.

    POST /resource-manager/api/v1/config/group       creates or replaces one resource group
    POST /pd/api/v1/config/placement-rule?partial=true    replaces the given rule groups only
    GET  /pd/api/v1/config/replicate                 shows whether placement rules are enabled

Both POST requests can be repeated. Source: PD's server/api and mcs/resourcemanager packages.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

from msgspec import Struct

from bkctl.regions.pd_server import ask_pd, post_to_pd
from bkctl.security import Tls


class PdConfig(Struct, frozen=True):
    """A client that reads and changes PD's configuration through the servers at `urls`.

    All methods raise UsageError if a request fails.
    """

    urls: str
    tls: Tls | None

    def has_placement_rules_enabled(self) -> bool:
        """Return PD's setting `enable-placement-rules`."""
        return ask_pd(self.urls, "/pd/api/v1/config/replicate", _read_enabled, self.tls)

    def put_resource_group(self, group: Mapping[str, object]) -> None:
        """Create a resource group, or replace the one with the same name."""
        path = "/resource-manager/api/v1/config/group"
        post_to_pd(self.urls, path, json.dumps(group).encode(), self.tls)

    def put_rule_groups(self, groups: Sequence[Mapping[str, object]]) -> None:
        """Create or replace these placement rule groups, and leave all others as they are."""
        path = "/pd/api/v1/config/placement-rule?partial=true"
        post_to_pd(self.urls, path, json.dumps(groups).encode(), self.tls)


def _read_enabled(document: object) -> bool:
    if not isinstance(document, dict):
        raise ValueError(
            "the server's response contains no replication settings, so the server is probably "
            "not PD"
        )
    return document.get("enable-placement-rules") in ("true", True)
