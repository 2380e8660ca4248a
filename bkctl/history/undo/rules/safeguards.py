"""Checks that SQL can write the reverted rows exactly and without side effects."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from bkctl.history.schemas import PhysicalTable
from bkctl.history.sources.omissions import Omissions
from bkctl.history.undo.analysis.index_entries import NOW, ChangedIndexEntries
from bkctl.history.undo.decide import Row, RowDecision
from bkctl.history.undo.rules.aftereffects import Expiry
from bkctl.history.undo.rules.constraints import Constraints, Role
from bkctl.history.undo.rules.counters import Counters
from bkctl.history.undo.rules.dependencies import CandidateRow, DecidedRow
from bkctl.history.undo.rules.live_table import LiveTables
from bkctl.history.undo.rules.row_ids import row_id_of
from bkctl.history.undo.rules.time_zones import Image, Reversal, ZoneEvidence, ZoneFinder
from bkctl.history.undo.statements import TableStatements, condition_of, key_of
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.tidb.tablecodec import TablePart

NEEDS_TIDB = (
    "the row's generated values depend on the time zone, which only TiDB can determine; add --tidb"
)
NO_TIME_ZONE = (
    "no time zone is known in which TiDB computes the generated columns, index entries and "
    "partition that the row had"
)
UNREADABLE = "the history of the row, or of index entries that its undo needs, cannot be read"
MAYBE_MOVED_IN = (
    "the row may have come from a key whose history cannot be read, so it may be the only copy; if "
    "no primary key was changed, add --same-keys"
)


class Safeguards:
    """Checks the rows to revert in one table for unreadable keys, time zones, ID counters and TTL.

    `remaining` collects warnings about problems that the undo does not fix.
    """

    def __init__(
        self,
        parts: Sequence[PhysicalTable],
        sql: TableStatements,
        constraints: Constraints,
        entries: ChangedIndexEntries,
        live: LiveTables | None,
        omissions: Omissions,
        *,
        has_same_keys: bool,
    ) -> None:
        table, self._omissions, self._has_same_keys = parts[0], omissions, has_same_keys
        rows = KeySet.of(KeyRange(e.prefix, e.end) for e in (TablePart(one.id) for one in parts))
        self._index_keys = keys_of_ids([sql.model.id, *(each.id for each in parts)]) - rows
        self.unreadable = omissions.keys & rows
        """The keys of the rows whose history cannot be read."""
        self._sql, self._counters, self._expiry = sql, Counters(table, live), Expiry(table, live)
        self._constraints, self._is_net = constraints, entries.is_net
        self._evidence = ZoneEvidence(table, sql, entries)
        self._finder = None if live is None else ZoneFinder(live)
        self._checks_all = bool(sql.expressions.needs_zone or sql.model.ttl)
        self._counted = sql.places.get(self._counters.column)
        self.remaining: set[str] = set()

    @property
    def pinned(self) -> Iterable[int]:
        """The positions of the columns that an update must keep if it is to need no check."""
        if self._checks_all or self.unreadable:
            return range(len(self._sql.stored))
        return () if self._counted is None else (self._counted,)

    def check(self, rows: Sequence[CandidateRow]) -> Iterator[CandidateRow]:
        """Yield each row with the time zone to revert it in, or as a conflict if that is unsafe."""
        if not (self._checks_all or self.unreadable or any(map(self._has_high_id, rows))):
            yield from rows
            return
        conditions = [self._zone_condition(each) for each in rows]
        asked = list(filter(None, conditions))
        zones = self._finder.find(asked) if self._finder else {}
        lacks_entries = bool(asked and self._omissions.keys & self._index_keys)
        for row, condition in zip(rows, conditions, strict=True):
            outcome, zone = row.outcome, zones.get(condition)
            if outcome.columns:
                yield row
                continue
            reason = self._describe_loss(outcome) or self._describe_harm(row)
            if condition and lacks_entries:
                reason = reason or UNREADABLE
            if condition and not zone:
                reason = reason or (NO_TIME_ZONE if self._finder else NEEDS_TIDB)
            if reason:
                yield replace(row, outcome=self._left_alone(outcome, reason))
            else:
                self._look_ahead(outcome)
                yield replace(row, outcome=replace(outcome, time_zone=zone)) if zone else row

    def _describe_loss(self, outcome: DecidedRow) -> str:
        """Return why the table's unreadable keys make it unsafe to revert a row, or else ""."""
        if not self.unreadable:
            return ""
        if any(key_of(each) in self.unreadable for each in outcome.states if each):
            return UNREADABLE
        is_deleted = outcome.current and outcome.decision.wanted is None
        return MAYBE_MOVED_IN if is_deleted and not self._has_same_keys else ""

    def _has_high_id(self, row: CandidateRow) -> bool:
        """Return whether the change or its undo brings a counter near its limit."""
        if (n := self._counted) is None or row.outcome.columns:
            return False
        after, wanted = row.outcome.after, row.outcome.decision.wanted
        is_changed = not (after and wanted and wanted[n] == after[n])
        if after and is_changed and self._counters.high_id(after[n], None):
            return True
        if not wanted:
            return False
        row_id = None if self._sql.is_clustered else row_id_of(key_of(wanted))
        return bool(self._counters.high_id(wanted[n], row_id))

    def _assigned(self, row: CandidateRow) -> set[str] | None:
        """Return the columns that an UPDATE sets, or None if the row may be deleted or inserted."""
        current, wanted = row.outcome.current, row.outcome.decision.wanted
        if not current or not wanted or not self._sql.can_update(current, wanted):
            return None
        # If another row takes a unique value that this one gives up, this one is replaced.
        held, kept = self._constraints.tokens([current, wanted], is_moved=False)
        if any(role in (Role.UNIQUE, Role.RELATED) for role, _ in held - kept):
            return None
        places = self._sql.places.items()
        return {name for name, n in places if current[n] != wanted[n] or n in self._sql.automatic}

    def _zone_condition(self, row: CandidateRow) -> str:
        outcome, wanted = row.outcome, row.outcome.decision.wanted
        if wanted == outcome.current or not self._sql.expressions.needs_zone:
            return ""
        reversal = Reversal(
            self._image(outcome.before, 0 if self._is_net else row.since - 1),
            self._image(outcome.current, NOW),
            None if wanted is None else self._sql.by_name(wanted),
            self._assigned(row),
        )
        # A CHECK constraint can only reject the row, so UTC is safe if TiDB cannot be asked.
        return self._evidence.condition(reversal, with_checks=self._finder is not None)

    def _image(self, row: Row | None, ts: int) -> Image | None:
        if row is None:
            return None
        return Image(key_of(row), condition_of(row), self._sql.by_name(row), ts)

    def _describe_harm(self, row: CandidateRow) -> str:
        wanted = row.outcome.decision.wanted
        if wanted is None or wanted == row.outcome.current or not self._counters.column:
            return ""
        values = self._sql.by_name(wanted)
        if (assigned := self._assigned(row)) is not None:
            return self._counters.describe_harm({name: values[name] for name in assigned}, None)
        row_id = None if self._sql.is_clustered else row_id_of(key_of(wanted))
        return self._counters.describe_harm(values, row_id)

    def _left_alone(self, outcome: DecidedRow, reason: str) -> DecidedRow:
        current, wanted = outcome.current, outcome.decision.wanted
        everything = range(len(self._sql.columns))
        columns = {n for n in everything if not (current and wanted) or current[n] != wanted[n]}
        decision = RowDecision(current, reason, sorted(columns.union(outcome.decision.conflicting)))
        return replace(outcome, decision=decision, is_overwritten=False)

    def _look_ahead(self, outcome: DecidedRow) -> None:
        """Add warnings to `remaining` if the reverted row will expire or exhausted a counter."""
        if outcome.decision.reason and outcome.decision.wanted == outcome.current:
            return
        rows = outcome.after, outcome.decision.wanted
        after, wanted = (None if each is None else self._sql.by_name(each) for each in rows)
        if wanted is not None:
            self.remaining.add(self._expiry.describe(after, wanted))
        if after is not None:
            self.remaining.add(self._counters.describe_exhaustion(after, wanted or {}))
        self.remaining.discard("")
