"""Provide single steps of planning, for commands that show a plan or combine several.

A command that only reads data uses `StoreSource.plan` instead.
"""

from __future__ import annotations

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
from bkctl.source.plan.replica_checks import chosen_notes
from bkctl.source.plan.store_kind import TABLE_DATA_PREFIX, has_table_keys, require_right_mode

__all__ = [
    "TABLE_DATA_PREFIX",
    "UNCHANGED",
    "Assignment",
    "CheckedPlan",
    "Cover",
    "Regions",
    "Sizes",
    "absent_store_warnings",
    "assign",
    "chosen_notes",
    "compute_coverage",
    "describe_absent_stores",
    "describe_hung_stores",
    "describe_repairs",
    "describe_stopped_stores",
    "digest_of_keys",
    "has_table_keys",
    "limited_to",
    "may_have_schemas",
    "may_have_schemas_in",
    "outage_of_stores",
    "plan_changes",
    "plan_regions",
    "require_right_mode",
    "since_base",
]
