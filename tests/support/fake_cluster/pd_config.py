"""Resource groups and placement rules of the fake PD, with PD's checks and responses."""

from __future__ import annotations

from typing import Any

from tests.support.fake_cluster.placement import Placement
from tests.support.fake_cluster.records import decode_key
from tests.support.fake_cluster.state import State


class Rejected(Exception):
    """An HTTP request that PD answers with an error status and a message."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def put_resource_group(
    state: State, placement: Placement, method: str, group: dict[str, Any]
) -> bytes:
    """Create or replace a resource group. Unlike PD's other answers, this one is not JSON."""
    if not 0 < len(group["name"]) <= 32 or group["priority"] > 16 or group["mode"] != 1:
        raise Rejected(500, "invalid group settings")
    exists = group["name"] == "default" or group["name"] in placement.resource_groups
    if method == "PUT" and not exists:
        raise Rejected(500, "[PD:resourcemanager:ErrGroupNotExists]")
    if method == "POST" and exists and state.is_before(7, 1, 2):
        raise Rejected(500, f"the {group['name']} resource group already exists")
    placement.resource_groups[group["name"]] = group
    return b"Success!"


def put_rule_groups(
    state: State, placement: Placement, groups: list[dict[str, Any]], is_partial: bool
) -> str:
    """Store all rule groups or none. Unless the request is partial, all others are deleted."""
    if not placement.placement_rules_enabled:
        raise Rejected(412, "placement rules feature is disabled")
    stores = [placement.labels_of_store(store) for store in state.stores.values()]
    for group in groups:
        for rule in group["rules"]:
            start, end = (
                decode_key(bytes.fromhex(rule[key]))[0] for key in ("start_key", "end_key")
            )
            if start >= end or rule["count"] <= 0 or rule["group_id"] != group["group_id"]:
                raise Rejected(400, "invalid rule content")
            if not any(_matches(rule["label_constraints"], labels) for labels in stores):
                raise Rejected(400, f"rule '{rule['id']}' can not match any store")
    if not is_partial:
        placement.rule_groups.clear()
    placement.rule_groups.update({group["group_id"]: group for group in groups})
    return "Update rules and groups successfully."


def _matches(constraints: list[dict[str, Any]], labels: dict[str, str]) -> bool:
    if "engine" in labels and all(each["key"] != "engine" for each in constraints):
        return False
    return all(
        (labels.get(each["key"]) in each["values"]) == (each["op"] == "in") for each in constraints
    )
