"""Backs up what is left of a damaged store: keys that nobody knows enough of are left out.

    before the run    what damaged files cost, and regions whose logs cannot be applied
    in the run        keys whose records turn out to make no sense, one by one

A key is left out as a whole: what older files have of it may be out of date, or deleted by now.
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
from bkctl.store.snapshot.probe_process import store_died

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
"""What the name of a backup ends with that lacks keys for damage."""

# So often a range is begun again without one more key; then the rest of it is given up.
_ROUNDS = 64


def check_salvage(request: BackupRequest, *, is_local: bool) -> None:
    """Raise UsageError for what cannot go with --skip-damaged."""
    if not request.source.salvages:
        return
    scope = request.scope
    for what, is_asked in (
        ("an incremental backup, which has to have all that changed", scope.kind == "incr"),
        ("an incremental backup, which has to have all that changed", request.incremental),
        ("several stores: leave the damaged one out, or back it up alone", bool(request.others)),
        ("--filter", request.tables is not None),
        ("--executor or --part", not is_local),
    ):
        if is_asked:
            raise UsageError(f"--skip-damaged cannot go with {what}")


def take_losses(
    job: Job, found: CheckedPlan, is_cancelled: Callable[[], bool]
) -> tuple[CheckedPlan, tuple[UncoveredKeys, ...]]:
    """The plan, and what it is to do without, where that is asked for.

    That are the keys of damaged files, and regions whose raft logs cannot be applied.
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
    """The raw user keys that damaged files cost, in any order; they may overlap."""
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
    """The keys whose values in `default` are lost, or in its blob files, of which all are read."""
    from bkctl.mvcc.check.lost_values import LostValues

    # What leads to a value may lie before it: its commit_ts is greater than its start_ts.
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
        raise store_died(source.path, e) from None
    finally:
        helper.close()


def _finder() -> Callable[[LostValues], Iterator[list[Interval]]]:
    from bkctl.mvcc.check.lost_values import find_lost_values

    return find_lost_values


def _joined(intervals: Iterable[Interval]) -> list[Interval]:
    """Disjoint intervals in order, of those that hold user data."""
    inside = (KeyRange(max(lower, b"z"), min(upper, b"{")) for lower, upper in intervals)
    return [(keys.start_key, keys.end_key) for keys in KeySet.of(inside).ranges]


def _why(key: bytes, lost: Iterable[LostKeys]) -> str:
    # The data key's records may have timestamps behind it.
    found = (each.why for each in lost if each.lower[: len(key)] <= key < each.upper)
    return next(found, "its value cannot be read")


def lost_settings(lost: Iterable[UncoveredKeys]) -> dict[str, object]:
    """What a claim says of lost keys: an unfinished backup goes on only if they are the same."""
    digest = hashlib.sha256()
    for each in lost:
        for key in (each.keys.start_key, each.keys.end_key):
            digest.update(len(key).to_bytes(4, "big") + key)
    return {"skip-damaged (a hash of the lost keys)": digest.hexdigest()[:16]}


def hide(lost: Iterable[Span], scope: Scope, source: OpenStore) -> Path:
    """Write down for workers of which data keys no records are to be read."""
    from bkctl.store.scan.excluded_keys import HiddenKeys

    return source.add_file("hidden", HiddenKeys(lost, scope.families).write())


def give_up(
    result: RunResult, again: Callable[[list[BackupRange]], RunResult], *, with_locked: bool
) -> RunResult:
    """Leave out the keys that a run failed on for damage, and back up the others around them.

    They are added to the result's `lost`. With `with_locked`, keys are among them whose locks
    nobody can decide. Each round reads less than the one before, so there is nothing to wait for.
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
            parts = () if round_number == _ROUNDS else tuple(_around(failure))
            left += parts
            brange = failure.backup_range
            keys = KeyRange(brange.raw_start_key, brange.raw_end_key)
            if parts and failure.raw_key is not None:
                keys = KeyRange(failure.raw_key, failure.raw_key + b"\0")
            lost.append(UncoveredKeys(keys, brange.region.id, failure.message))
        before = replace(result, lost=[*result.lost, *lost])
        result = joined(before, again(left) if left else RunResult(), others)
    return result


def _around(failure: RangeFailure) -> Iterator[BackupRange]:
    """What lies before, and behind, the key that a range failed on; nothing if none is known."""
    if failure.raw_key is None:
        return
    brange = failure.backup_range
    key, behind = (
        each if brange.is_raw else encode(each)
        for each in (failure.raw_key, failure.raw_key + b"\0")
    )
    if brange.start_key < key:
        yield replace(brange, end_key=key)
    if not brange.end_key or behind < brange.end_key:
        yield replace(brange, start_key=behind)
