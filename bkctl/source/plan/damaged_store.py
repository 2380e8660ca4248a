"""Omit the keys of corrupt files, and of Regions with an unusable Raft log (`--skip-damaged`).

All versions of an affected key are omitted, because those in older files may be outdated or
deleted.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import TYPE_CHECKING

from msgspec import structs

from bkctl.errors import CorruptionError
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys

if TYPE_CHECKING:
    from pathlib import Path

    from bkctl.regions.spans import Span
    from bkctl.source.dispatch.executor import Executor
    from bkctl.source.model.context import Reading
    from bkctl.source.plan.build_plan import CheckedPlan


def find_corruption_losses(
    reading: Reading, found: CheckedPlan
) -> tuple[CheckedPlan, tuple[UncoveredKeys, ...]]:
    """Find the keys of a corrupt store that a backup with `--skip-damaged` must omit.

    These are the keys in corrupt files, and in Regions whose Raft logs cannot be applied. Return
    (updated plan, omitted keys). The updated plan no longer lists those Regions as failures.
    Without `--skip-damaged`, return the plan unchanged and no keys.
    """
    if not reading.request.skips_damaged or found.regions.assignment is None:
        return found, ()
    lost = list(found.regions.assignment.lost)
    refused = []
    for each in found.refused:
        if each.kind == CorruptionError.kind:
            brange = each.backup_range
            keys = brange.raw_keys
            lost.append(UncoveredKeys(keys, brange.region.id, each.message))
        else:
            refused.append(each)
    return structs.replace(found, refused=tuple(refused)), tuple(lost)


def digest_of_keys(lost: Iterable[UncoveredKeys]) -> str:
    """Return a short hash of the boundaries of the key ranges."""
    digest = hashlib.sha256()
    for each in lost:
        for key in (each.keys.start_key, each.keys.end_key):
            digest.update(len(key).to_bytes(4, "big") + key)
    return digest.hexdigest()[:16]


def hide(lost: Iterable[Span], reading: Reading, executor: Executor, name: str = "hidden") -> Path:
    """Write the key ranges `lost` to a file, so that workers skip them; return the file's path."""
    from bkctl.store.scan.excluded_keys import HiddenKeys

    return executor.add_file(reading.stores, name, HiddenKeys(lost, reading.scope.families).write())
