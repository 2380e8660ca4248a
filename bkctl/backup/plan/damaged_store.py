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

from bkctl.backup.dispatch.dispatcher import RunResult
from bkctl.backup.dispatch.lock_retry import LOCKED, joined
from bkctl.backup.dispatch.range_failure import RangeFailure
from bkctl.backup.model.range_progress import keys_span
from bkctl.codec.memcomparable import encode
from bkctl.errors import CorruptionError, UsageError
from bkctl.mvcc.check.lost_keys import raw_keys_between
from bkctl.process.helper import Helper, HelperDiedError
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet, UncoveredKeys
from bkctl.store.datadir.column_families import BLOB_FAMILY
from bkctl.store.open_store import Source
from bkctl.store.snapshot.probe_process import reader_death_error

if TYPE_CHECKING:
    from pathlib import Path

    from bkctl.backup.model.context import Job
    from bkctl.backup.model.range_progress import Span
    from bkctl.backup.model.request import BackupRequest
    from bkctl.backup.model.scope import Scope
    from bkctl.backup.plan.build_plan import CheckedPlan
    from bkctl.cluster.open_store import OpenStore
    from bkctl.mvcc.check.lost_keys import Interval
    from bkctl.mvcc.check.lost_values import LostValues
    from bkctl.regions.plan import BackupRange
    from bkctl.store.snapshot.damaged_files import LostKeys

SUFFIX = "-partial"
"""The name suffix of a backup from which keys are missing because of corruption."""

# How often a range is retried with one more key excluded, before the rest of it is omitted.
_ROUNDS = 64


def check_salvage(request: BackupRequest, *, is_local: bool) -> None:
    """Raise UsageError if `--skip-damaged` is combined with an option that it does not support."""
    if not request.source.salvages:
        return
    scope = request.scope
    for conflicting_option, is_asked in (
        ("an incremental backup, which must contain every change", scope.kind == "incr"),
        ("an incremental backup, which must contain every change", request.incremental),
        (
            "several stores; remove the corrupt store from --db, or back it up alone",
            bool(request.others),
        ),
        ("--filter", request.tables is not None),
        ("--executor or --part", not is_local),
    ):
        if is_asked:
            raise UsageError(f"--skip-damaged cannot be used with {conflicting_option}")


def find_corruption_losses(
    job: Job, found: CheckedPlan, is_cancelled: Callable[[], bool]
) -> tuple[CheckedPlan, tuple[UncoveredKeys, ...]]:
    """Find the keys of a corrupt store that a backup with `--skip-damaged` must omit.

    These are the keys in corrupt files, and in Regions whose Raft logs cannot be applied. Return
    (updated plan, omitted keys). The updated plan no longer lists those Regions as failures.
    Without `--skip-damaged`, return the plan unchanged and no keys.
    """
    if not job.request.source.salvages:
        return found, ()
    assert isinstance(job.stores.first, Source)
    lost = list(_find_losses(job.scope, job.stores.first, is_cancelled))
    refused = []
    for each in found.refused:
        if each.kind == CorruptionError.kind:
            brange = each.backup_range
            keys = KeyRange(brange.raw_start_key, brange.raw_end_key)
            lost.append(UncoveredKeys(keys, brange.region.id, each.message))
        else:
            refused.append(each)
    return structs.replace(found, refused=tuple(refused)), tuple(lost)


def _find_losses(
    scope: Scope, source: Source, is_cancelled: Callable[[], bool]
) -> tuple[UncoveredKeys, ...]:
    """Return the raw user key ranges lost to corrupt files; they are unordered and may overlap."""
    records = [
        each for each in source.lost if each.family in scope.families and not each.only_values
    ]
    found = list(_as_raw(records, scope))
    if scope.is_raw and scope.family != BLOB_FAMILY:
        return tuple(found)
    values = [
        each
        for each in source.lost
        if each.family == BLOB_FAMILY and (each.only_values or not scope.is_raw)
    ]
    if values or source.blob_files:
        found += _find_values(scope, source, values, is_cancelled)
    return tuple(found)


def _as_raw(lost: Iterable[LostKeys], scope: Scope) -> Iterator[UncoveredKeys]:
    for each in lost:
        keys = raw_keys_between(each.lower, each.upper, has_plain_keys=scope.has_plain_keys)
        if keys is not None:
            yield UncoveredKeys(KeyRange(*keys), 0, each.why)


def _find_values(
    scope: Scope,
    source: Source,
    lost: Sequence[LostKeys],
    is_cancelled: Callable[[], bool],
) -> Iterator[UncoveredKeys]:
    """Yield the keys whose values are unreadable because of corrupt default CF files or blob files.

    If the store has Titan blob files, all of them are read.
    """
    from bkctl.mvcc.check.lost_values import LostValues

    # A write record can sort before its value, because its commit_ts is greater than its start_ts.
    is_plain = scope.has_plain_keys
    spans = _joined(keys_span(each.keys, is_plain) for each in _as_raw(lost, scope))
    if source.blob_files:
        spans = [keys_span(scope.window, is_plain)]
    gone = _joined((each.lower, each.upper) for each in lost if not each.only_values)
    asked = LostValues(
        source.db_dir,
        source.path,
        tuple(spans),
        tuple(gone),
        scope.end_ts,
        scope.is_raw,
        is_plain,
    )
    helper = Helper(_finder, "salvage", is_cancelled)
    try:
        for batch in helper.ask(asked):
            for keys in batch:
                found = KeyRange(*keys)
                yield UncoveredKeys(found, 0, _why(keys_span(found, is_plain)[0], lost))
    except HelperDiedError as e:
        raise reader_death_error(source.path, e) from None
    finally:
        helper.close()


def _finder() -> Callable[[LostValues], Iterator[list[Interval]]]:
    from bkctl.mvcc.check.lost_values import find_lost_values

    return find_lost_values


def _joined(intervals: Iterable[Interval]) -> list[Interval]:
    """Clip the intervals to the data key space, and merge them into sorted, disjoint intervals."""
    inside = (KeyRange(max(lower, b"z"), min(upper, b"{")) for lower, upper in intervals)
    return [(keys.start_key, keys.end_key) for keys in KeySet.of(inside).ranges]


def _why(key: bytes, lost: Iterable[LostKeys]) -> str:
    # The stored keys may have a timestamp appended to this data key.
    found = (each.why for each in lost if each.lower[: len(key)] <= key < each.upper)
    return next(found, "the key's value cannot be read")


def lost_settings(lost: Iterable[UncoveredKeys]) -> dict[str, object]:
    """Return a backup setting that holds a digest of the keys omitted because of corruption.

    A backup can be resumed only with the same settings. This setting therefore prevents resuming if
    the set of unreadable keys has changed.
    """
    digest = hashlib.sha256()
    for each in lost:
        for key in (each.keys.start_key, each.keys.end_key):
            digest.update(len(key).to_bytes(4, "big") + key)
    return {"skip-damaged (a hash of the lost keys)": digest.hexdigest()[:16]}


def hide(lost: Iterable[Span], scope: Scope, source: OpenStore) -> Path:
    """Write the key ranges `lost` to corruption to a file, so that workers skip them.

    Return the path of the file, which is added to the store snapshot `source`.
    """
    from bkctl.store.scan.excluded_keys import HiddenKeys

    return source.add_file("hidden", HiddenKeys(lost, scope.families).write())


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
