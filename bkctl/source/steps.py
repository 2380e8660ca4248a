"""Provide single steps of planning and retrying, for commands that show or combine plans.

A command that only reads data uses `StoreSource.plan` and `scan_plan`, which apply all of them.
"""

from __future__ import annotations

from bkctl.source.dispatch.retry_gate import RetryGate
from bkctl.source.dispatch.split_ranges import Sizes
from bkctl.source.dispatch.unchanged_files import UNCHANGED
from bkctl.source.model.key_coverage import Cover, compute_coverage, limited_to, since_base
from bkctl.source.plan.absent_stores import (
    absent_store_warnings,
    describe_absent_stores,
    describe_hung_stores,
    describe_stopped_stores,
    outage_of_stores,
)
from bkctl.source.plan.assigned_plan import describe_repairs
from bkctl.source.plan.assignment import Assignment, assign
from bkctl.source.plan.build_plan import (
    CheckedPlan,
    Regions,
    may_have_schemas,
    may_have_schemas_in,
    plan_changes,
    plan_regions,
)
from bkctl.source.plan.damaged_store import digest_of_keys
from bkctl.source.plan.open_stores import can_repair
from bkctl.source.plan.replica_checks import chosen_notes
from bkctl.source.plan.store_kind import TABLE_DATA_PREFIX, has_table_keys, require_right_mode
from bkctl.source.scan.retry.by_cause import cluster_asker, open_gate, retry_locked
from bkctl.source.scan.retry.released_files import have_released, require_gc_held

__all__ = [
    "TABLE_DATA_PREFIX",
    "UNCHANGED",
    "Assignment",
    "CheckedPlan",
    "Cover",
    "Regions",
    "RetryGate",
    "Sizes",
    "absent_store_warnings",
    "assign",
    "can_repair",
    "chosen_notes",
    "cluster_asker",
    "compute_coverage",
    "describe_absent_stores",
    "describe_hung_stores",
    "describe_repairs",
    "describe_stopped_stores",
    "digest_of_keys",
    "has_table_keys",
    "have_released",
    "limited_to",
    "may_have_schemas",
    "may_have_schemas_in",
    "open_gate",
    "outage_of_stores",
    "plan_changes",
    "plan_regions",
    "require_gc_held",
    "require_right_mode",
    "retry_locked",
    "since_base",
]
