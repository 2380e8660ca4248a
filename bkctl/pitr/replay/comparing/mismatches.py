"""Decide from when a difference from a later backup makes a read wrong, and describe it."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from bkctl.codec.tso import format_ts
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.replay.comparing.comparison_record import Difference
from bkctl.pitr.replay.evidence.loads import Load
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.tidb.tablecodec import META_KEYS, SCHEMA_KEYS, TablePart


class Mismatch(Struct, frozen=True):
    """A `difference` between the backup `base` plus the log, and `later` at `end_ts`."""

    difference: Difference
    base: str
    later: str
    end_ts: int

    @property
    def is_of_rows(self) -> bool:
        return not (self.difference.is_meta or self.difference.index_id)

    @property
    def is_of_deletes(self) -> bool:
        """Whether the later backup only lacks keys."""
        return not (self.difference.lost_ts or self.difference.is_undated)

    @property
    def keys(self) -> KeySet:
        """The keys that cannot be trusted."""
        own = self.difference
        if own.is_meta:
            return keys_of_ids([own.table_id]) if own.table_id else META_KEYS - SCHEMA_KEYS
        part = TablePart(own.table_id, own.index_id or None)
        return KeySet((KeyRange(part.prefix, part.end),))

    def since(self, loads: Sequence[Load]) -> int:
        """Return the first time at which a replay may be wrong, or MAX_TS if there is none.

        The table's recorded `loads` explain rows with old commit times, and refuse by their own.
        """
        own, loads = self.difference, [each for each in loads if each.ts <= self.end_ts]
        if own.is_undated and not loads:
            return 0
        extra_ts = 0 if any(each.overwrites for each in loads) else own.extra_ts
        return min(filter(None, (own.lost_ts, extra_ts)), default=MAX_TS)

    def may_span(self, after_ts: int, through_ts: int) -> bool:
        """Return whether the loss may begin by `through_ts`, and end after `after_ts`."""
        own = self.difference
        if own.is_undated or (own.extra_ts and own.extra_ts <= through_ts):
            return True
        return 0 < own.lost_ts <= through_ts and own.last_ts > after_ts

    def evidence(self, at: int) -> str:
        """Say what differs, and what to read instead of the time `at`."""
        own, noun = self.difference, "rows" if self.is_of_rows else "keys"
        if own.is_meta and own.table_id:
            what = "has another definition or ID counter for it"
        elif own.lost_ts and (own.lost_ts <= at or not (own.extra_ts or own.is_undated)):
            what = f"has {noun} that were committed at {format_ts(own.lost_ts)}"
        elif own.extra_ts:
            what = f"lacks {noun} whose delete is missing from the log"
        else:
            what = f"differs from backup {self.base} plus the log"
        advice = f"use backup {self.later} as the base"
        if at < self.end_ts:
            advice = (
                f"use backup {self.base} without --log, or backup {self.later} for times from "
                f"{format_ts(self.end_ts)} on"
            )
        return f"the later backup {self.later} {what}; {advice}"
