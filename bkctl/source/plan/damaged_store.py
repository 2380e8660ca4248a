"""Back up the readable keys of a corrupt store (`--skip-damaged`), and omit the others.

    before the run    omit the keys of corrupt files, and Regions whose Raft log cannot be applied
    during the run    omit keys with invalid records, one at a time

All versions of an affected key are omitted, because those in older files may be outdated or
deleted.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from msgspec import structs
from msgspec.structs import replace

from bkctl.codec.memcomparable import encode
from bkctl.errors import CorruptionError, UsageError
from bkctl.process.helper import Helper, HelperDiedError
from bkctl.repository.backupmeta.key_set import KeyRange, UncoveredKeys
from bkctl.source.dispatch.dispatcher import RunResult
from bkctl.source.dispatch.lock_retry import LOCKED, joined
from bkctl.source.dispatch.range_failure import RangeFailure
from bkctl.source.worker.messages import BackupTask, RangeJob
from bkctl.store.snapshot.probe_process import reader_death_error

if TYPE_CHECKING:
    from pathlib import Path

    from bkctl.cluster.stores import Stores
    from bkctl.regions.plan import BackupRange
    from bkctl.source.model.context import Job
    from bkctl.source.model.range_progress import Span
    from bkctl.source.model.request import BackupRequest
    from bkctl.source.model.scope import Scope
    from bkctl.source.plan.build_plan import CheckedPlan

SUFFIX = "-partial"
"""The name suffix of a backup from which keys are missing because of corruption."""

# How often a range is retried with one more key excluded, before the rest of it is omitted.
_ROUNDS = 64
_UNDECIDED = (
    "the key is locked by a transaction whose outcome is unknown, because no store has an intact "
    "record of its commit or rollback"
)


def check_salvage(request: BackupRequest, *, is_local: bool) -> None:
    """Raise UsageError if `--skip-damaged` is combined with an option that it does not support."""
    if not request.source.salvages:
        return
    scope = request.scope
    for conflicting_option, is_asked in (
        ("an incremental backup, which must contain every change", scope.kind == "incr"),
        ("an incremental backup, which must contain every change", request.incremental),
        ("--filter", request.tables is not None),
        ("--executor or --part", not is_local),
    ):
        if is_asked:
            raise UsageError(
                f"--skip-damaged cannot be used with {conflicting_option}; take a plain full "
                "backup, or remove --skip-damaged"
            )


def find_corruption_losses(
    job: Job, found: CheckedPlan
) -> tuple[CheckedPlan, tuple[UncoveredKeys, ...]]:
    """Find the keys of a corrupt store that a backup with `--skip-damaged` must omit.

    These are the keys in corrupt files, and in Regions whose Raft logs cannot be applied. Return
    (updated plan, omitted keys). The updated plan no longer lists those Regions as failures.
    Without `--skip-damaged`, return the plan unchanged and no keys.
    """
    if not job.request.source.salvages or found.regions.assignment is None:
        return found, ()
    lost = list(found.regions.assignment.lost)
    refused = []
    for each in found.refused:
        if each.kind == CorruptionError.kind:
            brange = each.backup_range
            keys = KeyRange(brange.raw_start_key, brange.raw_end_key)
            lost.append(UncoveredKeys(keys, brange.region.id, each.message))
        else:
            refused.append(each)
    return structs.replace(found, refused=tuple(refused)), tuple(lost)


def lost_settings(lost: Iterable[UncoveredKeys]) -> dict[str, object]:
    """Return a backup setting that holds a digest of the keys omitted because of corruption.

    A backup can be resumed only with the same settings. This setting therefore prevents resuming if
    the set of unreadable keys has changed.
    """
    return {"skip-damaged (a hash of the lost keys)": digest_of_keys(lost)}


def digest_of_keys(lost: Iterable[UncoveredKeys]) -> str:
    """Return a short hash of the boundaries of the key ranges."""
    digest = hashlib.sha256()
    for each in lost:
        for key in (each.keys.start_key, each.keys.end_key):
            digest.update(len(key).to_bytes(4, "big") + key)
    return digest.hexdigest()[:16]


def hide(lost: Iterable[Span], scope: Scope, stores: Stores, name: str = "hidden") -> Path:
    """Write the key ranges `lost` to corruption to a file, so that workers skip them.

    Return the path of the file, which is added to a store snapshot.
    """
    from bkctl.store.scan.excluded_keys import HiddenKeys

    # Keys of an encrypted store must not be written to a plaintext file.
    source = next((each for each in stores.sources if each.is_encrypted), stores.first)
    return source.add_file(name, HiddenKeys(lost, scope.families).write())


def has_unreadable_keys(job: Job, result: RunResult) -> bool:
    """Return whether `--skip-damaged` could omit the failed keys from a partial backup."""
    if not job.request.source.salvages or job.may_omit or result.cancelled:
        return False
    kinds = {CorruptionError.kind, *([LOCKED] if job.request.resolve_locks else [])}
    return bool(result.failures) and all(each.kind in kinds for each in result.failures)


def undecided_keys(
    locked: Sequence[BackupRange], task: BackupTask, is_cancelled: Callable[[], bool]
) -> list[UncoveredKeys]:
    """Return every key in the `locked` ranges whose transaction has an unknown outcome."""
    helper = Helper(_lock_finder, "salvage", is_cancelled)
    try:
        batches = helper.ask(RangeJob(task, tuple(enumerate(locked))))
        return [UncoveredKeys(keys, 0, _UNDECIDED) for batch in batches for keys in batch]
    except HelperDiedError as e:
        raise reader_death_error(task.views[locked[0].view].source, e) from None
    finally:
        helper.close()


def _lock_finder() -> Callable[[RangeJob], Iterator[list[KeyRange]]]:
    from bkctl.source.worker.undecided_locks import find_undecided_locks

    return find_undecided_locks


def retry_without_corrupt_keys(
    result: RunResult, again: Callable[[list[BackupRange]], RunResult], *, with_locked: bool
) -> RunResult:
    """Retry the key ranges that failed on corruption, leaving out the keys that caused it.

    Return `result` merged with the results of the retries. The omitted keys are added to its
    `lost`. An entire range is omitted if the failing key is unknown, or if the range still fails
    after `_ROUNDS` retries. With `with_locked`, keys whose transaction locks cannot be resolved are
    omitted too.
    """
    kinds = {CorruptionError.kind, *([LOCKED] if with_locked else [])}
    for round_number in range(_ROUNDS + 1):
        failed = [failure for failure in result.failures if failure.kind in kinds]
        if not failed or result.cancelled:
            break
        others = [failure for failure in result.failures if failure.kind not in kinds]
        lost: list[UncoveredKeys] = []
        left: list[BackupRange] = []
        for failure in failed:
            parts = () if round_number == _ROUNDS else tuple(_ranges_around_failed_key(failure))
            left += parts
            brange = failure.backup_range
            keys = KeyRange(brange.raw_start_key, brange.raw_end_key)
            if parts and failure.raw_key is not None:
                keys = KeyRange(failure.raw_key, failure.raw_key + b"\0")
            lost.append(UncoveredKeys(keys, brange.region.id, failure.message))
        before = replace(result, lost=[*result.lost, *lost])
        result = joined(before, again(left) if left else RunResult(), others)
    return result


def _ranges_around_failed_key(failure: RangeFailure) -> Iterator[BackupRange]:
    """Yield the parts of a failed key range before and after the key that caused the failure.

    Yield nothing if that key is unknown.
    """
    if failure.raw_key is None:
        return
    brange = failure.backup_range
    key, next_key = (
        each if brange.is_raw else encode(each)
        for each in (failure.raw_key, failure.raw_key + b"\0")
    )
    if brange.start_key < key:
        yield replace(brange, end_key=key)
    if not brange.end_key or next_key < brange.end_key:
        yield replace(brange, start_key=next_key)
