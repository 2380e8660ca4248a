"""Collect each range of a backup from the per-store backup that has its selected replica.

Checkpoints from other stores, or from another state of the same replica, are ignored.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

from bkctl.backup.dispatch.dispatcher import RunResult
from bkctl.backup.finalize.resume import filter_valid_checkpoints
from bkctl.backup.model.range_progress import (
    Span,
    find_containing_range,
    finished_span,
    group_by_store,
    span_of,
    subtract_spans,
)
from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.parts.quorum import Quorum
from bkctl.backup.parts.state import PartState
from bkctl.cluster.regions import Refusal
from bkctl.regions.plan import BackupRange, Plan
from bkctl.repository.backup_dir.checkpoint import FinishedRange
from bkctl.repository.backup_dir.report import PartNote


class Gathered(Struct, frozen=True):
    """The combined progress of a backup in which each store is backed up separately (`--part`).

    - `result`: the files of the finished key ranges.
    - `left`: the key ranges that are not backed up yet. The `view` of each is the index of the
      store that must back it up.
    - `refused`: the key ranges that are unsafe to read from any store, each with the reason.
    - `total`: the number of key ranges that must be read.
    - `done`: how many of those are finished.
    - `unchanged`: the key ranges that have no changes, and so need not be read.
    """

    result: RunResult
    left: tuple[BackupRange, ...]
    refused: tuple[tuple[BackupRange, Refusal], ...]
    total: int
    done: int
    unchanged: tuple[BackupRange, ...]
    notes: tuple[PartNote, ...]


def gather(parts_folder: PartsFolder, quorum: Quorum, plan: Plan, has_plain_keys: bool) -> Gathered:
    """Combine the checkpoints of all per-store backups into the result of the entire backup.

    The result lists the SST files of the finished key ranges, and the ranges that are still
    missing.
    """
    chosen = quorum.regions
    refused = tuple(
        (brange, why)
        for brange in plan.ranges
        if (why := chosen.refused.get(brange.region.id)) is not None
    )
    wanted = [brange for brange in plan.ranges if brange.region.id not in chosen.refused]
    result, left, notes = RunResult(), list[BackupRange](), list[PartNote]()
    unchanged = list[BackupRange]()
    for state, ranges in zip(
        quorum.states, group_by_store(wanted, len(quorum.states)), strict=True
    ):
        own = _StoreProgress(parts_folder, quorum, state, ranges, has_plain_keys)
        result.files += own.files
        for record in own.records:
            result.decided_locks += record.decided_locks
        left += own.left
        unchanged += own.unchanged
        host, pinned_at = state.host, state.pinned_ms / 1000
        notes.append(PartNote(state.store_id, host, pinned_at, len(ranges), len(own.files)))
    result.files.sort(key=lambda file: (file.start_key, file.name))
    left.sort(key=lambda brange: brange.start_key)
    unfinished = {
        span_of(planned)
        for part in left
        if (planned := find_containing_range(span_of(part), wanted))
    }
    unchanged.sort(key=lambda brange: brange.start_key)
    total = len(plan.ranges) - len(unchanged)
    done = len(wanted) - len(unchanged) - len(unfinished)
    return Gathered(result, tuple(left), refused, total, done, tuple(unchanged), tuple(notes))


class _StoreProgress:
    """The key ranges that one per-store backup has finished, and those that it still must back up.

    Only Regions whose selected replica is on that store are considered.
    """

    def __init__(
        self,
        parts_folder: PartsFolder,
        quorum: Quorum,
        state: PartState,
        ranges: list[BackupRange],
        has_plain_keys: bool,
    ) -> None:
        self._ranges, self._has_plain_keys, self._quorum = ranges, has_plain_keys, quorum
        self._state = state
        found = self._valid_disjoint_records(parts_folder.records(state.store_id), [])
        self.records = filter_valid_checkpoints(parts_folder.backup_dir, found)
        spans = [finished_span(record, has_plain_keys) for record in self.records]
        unchanged = self._valid_disjoint_records(parts_folder.unchanged(state.store_id), spans)
        unchanged_spans = [
            finished_span(record, has_plain_keys) for record in unchanged if not record.files
        ]
        self.files = [file for record in self.records for file in record.files]
        self.left = list(subtract_spans(ranges, [*spans, *unchanged_spans]))
        # Only ranges that were skipped entirely count as unchanged.
        untouched = set(unchanged_spans)
        self.unchanged = [brange for brange in ranges if span_of(brange) in untouched]

    def _valid_disjoint_records(
        self, records: Iterable[FinishedRange], taken: list[Span]
    ) -> list[FinishedRange]:
        """Return the usable checkpoints that overlap neither each other nor the key ranges in
        `taken`.
        """
        found: list[tuple[Span, FinishedRange | None]] = [(span, None) for span in taken]
        for record in records:
            span = finished_span(record, self._has_plain_keys)
            planned = find_containing_range(span, self._ranges)
            if planned is not None and self._quorum.accepts(record, self._state, planned.region.id):
                found.append((span, record))
        found.sort(key=lambda each: (each[0], each[1] is not None))
        kept, end = list[FinishedRange](), b""
        for span, own in found:
            if span[0] < end:
                continue
            end = span[1]
            if own is not None:
                kept.append(own)
        return kept
