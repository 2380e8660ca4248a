"""TiDB's resource groups, and the form in which PD's resource manager needs them.

TiDB stores a group in its meta keys and sends it to PD only when the group is created or altered.
Sessions ask PD, so a group that PD does not know fails them with error 8249. No statement repairs
that: CREATE finds the group in the meta keys, and ALTER does not find it in PD.

Source: TiDB's ddl/resourcegroup package, and resource_manager.proto in kvproto.
"""

from __future__ import annotations

from msgspec import Struct

from bkctl.tidb.schema.ddl import quoted
from bkctl.tidb.schema.table_info import Name

_REQUEST_UNIT_MODE = 1
_PRIORITIES = {1: "LOW", 16: "HIGH"}
_ACTIONS = {2: "COOLDOWN", 3: "KILL", 4: "SWITCH_GROUP"}
_WATCHES = {1: "EXACT", 2: "SIMILAR", 3: "PLAN"}


class QueryLimit(Struct, frozen=True):
    """A resource group's QUERY_LIMIT option, which defines runaway queries and how to handle them.

    TiDB and PD use the same numeric codes for its action and watch type.
    """

    exec_elapsed_time_ms: int = 0
    processed_keys: int = 0
    request_unit: int = 0
    action: int = 0
    switch_group_name: str = ""
    watch_type: int = 0
    watch_duration_ms: int = 0

    def clause(self) -> str:
        """Return the option as SQL."""
        limits = {
            "EXEC_ELAPSED": self.exec_elapsed_time_ms and f"'{self.exec_elapsed_time_ms}ms'",
            "PROCESSED_KEYS": self.processed_keys,
            "RU": self.request_unit,
        }
        parts = [f"{name}={value}" for name, value in limits.items() if value]
        group = self.switch_group_name and f"({quoted(self.switch_group_name)})"
        parts.append(f"ACTION={_ACTIONS.get(self.action, 'DRYRUN')}{group}")
        if watch := _WATCHES.get(self.watch_type):
            duration = f" DURATION='{self.watch_duration_ms}ms'" * (self.watch_duration_ms > 0)
            parts.append(f"WATCH={watch}{duration}")
        return f"QUERY_LIMIT=({' '.join(parts)})"


class Background(Struct, frozen=True):
    """The BACKGROUND option of a resource group, which limits background tasks."""

    job_types: list[str] | None = None
    utilization_limit: int = 0


class ResourceGroup(Struct, frozen=True):
    """A resource group as TiDB stores it (ResourceGroupInfo).

    A negative `burst_limit` means that the group is BURSTABLE.
    """

    id: int
    name: Name
    state: int
    ru_per_sec: int
    priority: int = 0
    burst_limit: int = 0
    runaway: QueryLimit | None = None
    background: Background | None = None

    def create_statement(self) -> str:
        """Return SQL that creates the group if it is missing. Only `default` has BACKGROUND."""
        parts = [f"CREATE RESOURCE GROUP IF NOT EXISTS {quoted(self.name.text)}"]
        parts.append(f"RU_PER_SEC={self.ru_per_sec}")
        if priority := _PRIORITIES.get(self.priority):
            parts.append(f"PRIORITY={priority}")
        if self.burst_limit < 0:
            parts.append("BURSTABLE")
        if self.runaway is not None:
            parts.append(self.runaway.clause())
        return " ".join(parts)

    def to_pd_document(self) -> dict[str, object]:
        """Return the group as a document for the HTTP API of PD's resource manager."""
        bucket = {"fill_rate": self.ru_per_sec, "burst_limit": self.burst_limit}
        document: dict[str, object] = {
            "name": self.name.folded,
            "mode": _REQUEST_UNIT_MODE,
            "priority": self.priority,
            "r_u_settings": {"r_u": {"settings": bucket}},
        }
        if (limit := self.runaway) is not None:
            watch = {"type": limit.watch_type, "lasting_duration_ms": limit.watch_duration_ms}
            document["runaway_settings"] = {
                "rule": {
                    "exec_elapsed_time_ms": limit.exec_elapsed_time_ms,
                    "processed_keys": limit.processed_keys,
                    "request_unit": limit.request_unit,
                },
                "action": limit.action,
                "switch_group_name": limit.switch_group_name,
                "watch": watch if limit.watch_type else None,
            }
        if self.background is not None:
            document["background_settings"] = {
                "job_types": self.background.job_types,
                "utilization_limit": self.background.utilization_limit,
            }
        return document
