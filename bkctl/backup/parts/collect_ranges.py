"""Collect the finished ranges of a backup from all of its per-store backups."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from bkctl.backup.parts.finished_ranges import StoreCheckpoint, read_finished
from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.parts.quorum import Quorum
from bkctl.backup.parts.state import PartState
from bkctl.keys import KeyRange
from bkctl.raft.regions import Refusal
from bkctl.regions.plan import BackupRange, Plan
from bkctl.repository.backup_dir.report import PartNote
from bkctl.repository.backupmeta.covered_keys import ContentDigest
from bkctl.source.dispatch.dispatcher import RunResult
from bkctl.source.model.range_progress import (
    count_completed,
    span_of,
    subtract_spans,
)


class Gathered(Struct, frozen=True):
    """The combined progress of a backup in which each store is backed up separately (`--part`).

    - `result`: the files of the finished key ranges.
    - `left`: the key ranges that are not backed up yet. The `view` of each is the index of the
      store that must back it up.
    - `refused`: the key ranges that are unsafe to read from any store, each with the reason.
    - `total`: the number of key ranges that must be read.
    - `done`: how many of those are finished.
    - `unchanged`: the key ranges that have no changes, and so need not be read.
    - `used`: the checkpoints that the backup consists of.
    """

    result: RunResult
    left: tuple[BackupRange, ...]
    refused: tuple[tuple[BackupRange, Refusal], ...]
    total: int
    done: int
    unchanged: tuple[BackupRange, ...]
    notes: tuple[PartNote, ...]
    used: tuple[StoreCheckpoint, ...]


def gather(parts_folder: PartsFolder, quorum: Quorum, plan: Plan, has_plain_keys: bool) -> Gathered:
    """Combine the checkpoints of all per-store backups into the result of the entire backup.

    The result lists the SST files of the finished key ranges, and the ranges that are still
    missing.
    """
    used = read_finished(parts_folder, quorum, plan.ranges, has_plain_keys)
    refusals = quorum.regions.refused
    missing = list(subtract_spans(plan.ranges, [each.span for each in used]))
    refused = tuple(
        (each, refusals[each.region.id]) for each in missing if each.region.id in refusals
    )
    left = tuple(each for each in missing if each.region.id not in refusals)
    result = RunResult()
    for each in used:
        result.files += each.record.files
        result.decided_locks += each.record.decided_locks
        keys = KeyRange(each.record.start_key, each.record.end_key)
        if each.record.is_in_full:
            result.in_full.append(keys)
        if each.record.content:
            result.contents.append(ContentDigest(keys, each.record.content))
    result.files.sort(key=lambda file: (file.start_key, file.name))
    # Only ranges that were skipped entirely count as unchanged.
    untouched = {each.span for each in used if each.is_skipped}
    unchanged = tuple(brange for brange in plan.ranges if span_of(brange) in untouched)
    total = len(plan.ranges) - len(unchanged)
    done = count_completed(plan.ranges, [each.span for each in used]) - len(unchanged)
    notes = tuple(_note(state, used) for state in quorum.states)
    return Gathered(result, left, refused, total, done, unchanged, notes, tuple(used))


def _note(state: PartState, used: Iterable[StoreCheckpoint]) -> PartNote:
    own = [each.record for each in used if each.store_id == state.store_id]
    ranges, files = len({each.region_id for each in own}), sum(len(each.files) for each in own)
    return PartNote(state.store_id, state.host, state.pinned_ms / 1000, ranges, files)
