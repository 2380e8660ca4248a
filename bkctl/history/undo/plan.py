"""Plans the undo of some transactions or a time range from the history of the changed rows.

survey         which tables the selected transactions have changed
column_changes what DDL has done to their columns since
moves          which writes belong to the same row, although its key has changed
decide         what each row should be
safeguards     whether SQL can write exactly that row, and in which time zone
dependencies   which rows can be reverted only together, or not at all
statements     the SQL for them
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, count, groupby
from operator import attrgetter, itemgetter

from msgspec.structs import replace

from bkctl.history.changes import decodable, expect_rows, read_changes, select_tables
from bkctl.history.model import FindsTransactions, History, OfStores, Version
from bkctl.history.schemas import PhysicalTable, physical_tables
from bkctl.history.scratch import require_scratch_space
from bkctl.history.sources.omissions import Omissions
from bkctl.history.undo.analysis import column_history, evidence, lookalikes, moves, table_writes
from bkctl.history.undo.analysis.column_changes import (
    CONVERTED,
    NARROWED,
    NOT_FILLED,
    ColumnChanges,
)
from bkctl.history.undo.analysis.index_entries import ChangedIndexEntries
from bkctl.history.undo.analysis.kept_rows import KeptRows
from bkctl.history.undo.analysis.narrow_updates import NarrowUpdates
from bkctl.history.undo.analysis.parent_locks import ParentLocks
from bkctl.history.undo.analysis.restored import (
    NOT_RESTORED,
    describe_older_commits,
    restored_until,
)
from bkctl.history.undo.analysis.survey import UndoRequest, by_name, references, survey
from bkctl.history.undo.analysis.table_writes import RowWrite, TableWrites
from bkctl.history.undo.analysis.whereabouts import Whereabouts
from bkctl.history.undo.decide import (
    LOCKED_WHILE_ABSENT,
    MAYBE_MOVED,
    MAYBE_WRITTEN,
    ROW_DELETED,
    Author,
    Row,
    RowDecision,
    RowHistory,
)
from bkctl.history.undo.execution.marks import marked_transactions
from bkctl.history.undo.execution.reloads import RELOADS
from bkctl.history.undo.rules.constraints import Constraints, Reference, Token
from bkctl.history.undo.rules.counters import Counters
from bkctl.history.undo.rules.dependencies import (
    CandidateRow,
    DecidedRow,
    Dependencies,
    DependencyResult,
    sole_reversal,
)
from bkctl.history.undo.rules.live_table import LiveTables
from bkctl.history.undo.rules.row_ids import has_substitutes
from bkctl.history.undo.rules.safeguards import Safeguards
from bkctl.history.undo.statements import TableStatements, condition_of, key_of
from bkctl.history.undo.steps import Action, Assumption, Conflict, LaterWrite, Step, UndoPlan
from bkctl.keys import NO_KEYS, KeySet
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import SCHEMA_KEYS
from bkctl.user_data import private
from bkctl.verdict.decision import Verdict
from bkctl.verdict.kinds import Flag, Kind
from bkctl.verdict.notice import Message, Notice, routine

_POSSIBLE_KEY = "a later transaction may have moved a row in conflict to this key"
_TWO_READINGS = (
    "some rows are left alone because the history is ambiguous: either a transaction has moved "
    "rows to other primary keys, or each key has kept its row. If no primary key was changed, "
    "add --same-keys"
)
_ONLY_LOCKED = (
    "--ignore-locks reverts the rows that were only locked later; add it if no client meant to "
    "keep their values, as after SELECT ... FOR UPDATE"
)
_ASSUMED = routine('the lines that start with "assumed" say what the stored data cannot prove')
_MOST_NAMES = 3
# Looking up the member of an enum is slow in a loop over rows.
_SELECTED, _GUARD = Author.SELECTED, Action.GUARD
_BATCH_ROWS = 512
_BATCH_BYTES = 256 << 10
_NOT_REPEATED = (
    "no later statement would have changed or used the rows that are {}, had it seen their old "
    "values; such statements are not repeated"
)
_ONLY_A_CHECK = "a later transaction locked the row for a new child row, and did not also set it"
_SAME_ROW = "a later transaction updated this row, and did not move another row to its key"
_NOT_MOVED = "no transaction has moved a row between a reverted key and an unreadable one"
_FORMER_KEY = "the row that had this key has moved, and is listed under its new key"


def plan_undo(
    history: History,
    wanted: TableFilter | None,
    request: UndoRequest,
    plan: UndoPlan,
    live: LiveTables | None = None,
) -> None:
    """Add the statements and conflicts for the `wanted` tables to `plan`.

    `live` queries the running TiDB. If it is None, rows whose stored data depends on the session
    time zone are reported as conflicts.
    """
    tables = physical_tables(history, wanted, with_foreign_keys=True)
    changed, surveyed = {}, by_name(select_tables(history, tables, wanted, plan.omissions))
    if internal := [name for name, parts in surveyed.items() if _is_internal(parts, wanted)]:
        surveyed = {name: parts for name, parts in surveyed.items() if name not in internal}
        plan.notes.append(
            routine(
                f"TiDB's internal tables, such as {private(internal[0])}, are not reverted; "
                "--filter selects such a table only by its exact name"
            )
        )
    names = {each.definitions[-1].info.full_name.lower() for each in tables if each.until is None}
    space, restored_ts = 0, restored_until(history)
    written, rows = set(surveyed), KeptRows(history, plan.database)
    # The search reads parts of all tables, which a filter is meant to avoid.
    if request.txns and wanted is None and isinstance(history, FindsTransactions):
        ids = history.tables_of(request.txns)
        written = {n for n in written if ids is None or any(e.id in ids for e in surveyed[n])}
    expect_rows(history, (e for name, parts in surveyed.items() if name in written for e in parts))
    for name, parts in surveyed.items():
        found = survey(rows, parts, request, live, names, restored_ts, is_read=name in written)
        plan.found_txns |= found.txns
        if found.obstacle:
            plan.left_out[name] = found.obstacle
        elif found.is_changed:
            changed[name], space = parts, space + found.plan_bytes
            if found.successor:
                plan.remaining.append((name, found.successor))
            if reload := RELOADS.get(name.lower()):
                plan.reloads[name] = reload
                plan.notes.append(routine(f"the undo ends with {reload}, which TiDB requires"))
    plan.is_of_one_transaction = len(request.txns) == 1
    # A restore has no trace of a DELETE.
    if restored_ts and not plan.left_out and not request.txns:
        plan.notes.append(describe_older_commits(restored_ts))
    if changed:
        require_scratch_space(space)
        children = {name.lower() for name in changed}
        parents = {each.parent for each in references(tables) if each.child in children}
        if wanted is not None and parents - names:
            tables = physical_tables(history, wanted, with_foreign_keys=True, also=parents)
        _Planner(rows, tables, request, plan, live).run(changed)
    if plan.counts and plan.omissions.keys & SCHEMA_KEYS:
        plan.notes.append(Notice(Kind.UNKNOWN_DDL))


class _Planner:
    def __init__(
        self,
        rows: KeptRows,
        tables: Sequence[PhysicalTable],
        request: UndoRequest,
        plan: UndoPlan,
        live: LiveTables | None,
    ) -> None:
        self._rows, history = rows, rows.history
        self._live, self._entries = live, ChangedIndexEntries(history, plan.database)
        self._history, self._request, self._plan = history, request, plan
        self._tables = {name.lower(): parts for name, parts in by_name(tables).items()}
        self._references: dict[str, list[Reference]] = defaultdict(list)
        for each in references(tables):
            if any(part.until is None for part in self._tables.get(each.parent, ())):
                for name in {each.child, each.parent}:
                    self._references[name].append(each)
        self._constraints: dict[str, Constraints] = {}
        self._marked = marked_transactions(history)
        for module in (table_writes, moves, lookalikes, evidence, column_history):
            plan.database.executescript(module.SCHEMA)
        self._parent_locks = ParentLocks(plan.database)
        self._column_changes: dict[str, ColumnChanges] = {}
        self._hints: dict[str, set[Message]] = defaultdict(set)
        self._dependencies = Dependencies(plan.database)
        self._whereabouts = Whereabouts(plan.database)
        self._statements: dict[str, TableStatements] = {}
        self._ids = count(1)
        self._needs_tokens = False

    def run(self, changed: dict[str, list[PhysicalTable]]) -> None:
        """Plan the undo of the `changed` tables, respecting their foreign keys to other tables."""
        for name, parts in changed.items():
            self._plan.counts[name].clear()  # the table is listed even if nothing is left to do
            self._read_table(parts, is_reverted=True)
        self._read_relatives({name.lower() for name in changed})
        for name in self._dependencies.excluded_cascades():
            self._plan.left_out.setdefault(
                name,
                "--filter excludes the table, although a foreign key's cascade has changed its "
                "rows",
            )
        self._plan.add_groups(self._groups())
        for table, where in self._whereabouts.candidates():
            self._plan.add_conflict(Conflict(table, where, _POSSIBLE_KEY, []), is_counted=False)
        for name in changed:
            self._explain(name)
        for hint in (_TWO_READINGS, _ONLY_LOCKED):
            if names := [name for name in changed if hint in self._hints[name]]:
                more = ", …" * (len(names) > _MOST_NAMES)
                shown = ", ".join(map(private, names[:_MOST_NAMES]))
                self._plan.notes.append(f"in {shown}{more}: {hint}")
        if any(_ASSUMED in each for each in self._hints.values()):
            self._plan.notes.append(_ASSUMED)

    def _groups(self) -> Iterator[Iterable[Step]]:
        """Yield the statements of each independent row, and of each group of dependent rows."""
        for group, members in groupby(self._dependencies.resolve(), attrgetter("group")):
            if group:
                yield chain.from_iterable(map(self._steps, members))
            else:
                yield from map(self._steps, members)

    def _explain(self, name: str) -> None:
        """Add a table's assumptions, and notes about its rows and columns, to the plan."""
        plan, sql = self._plan, self._statements[name]
        labels = {"update": "updated", "insert": "inserted again"}
        if kinds := " or ".join(label for kind, label in labels.items() if plan.counts[name][kind]):
            plan.add_remark(Assumption(name, None, _NOT_REPEATED.format(kinds)))
        if plan.counts[name]["delete"] and isinstance(self._history, OfStores):
            plan.add_remark(Assumption(name, None, NOT_RESTORED))
        if plan.counts[name]["insert"] and (added := sql.column_history.added):
            columns = ", ".join(private(each.name.text) for each in added)
            plan.notes.append(
                routine(
                    f"table {private(name)}: deleted rows are restored with the default in the "
                    f"columns that were added since ({columns})"
                )
            )
        if dropped := self._column_changes[name].describe_dropped():
            if plan.counts[name].total():
                plan.remaining.append((name, dropped))
            else:
                plan.left_out[name] = dropped

    def _read_relatives(self, changed: set[str]) -> None:
        """Read the tables that foreign keys link to the `changed` tables, following cascades."""
        linked = (each for name in changed for each in self._references[name])
        pending, seen = [name for one in linked for name in (one.parent, one.child)], set(changed)
        while pending:
            if (name := pending.pop()) in seen:
                continue
            seen.add(name)
            if self._read_table(self._tables[name], is_reverted=False):
                pending += [each.child for each in self._references[name]]

    def _author(self, version: Version) -> Author:
        if self._request.selects(version):
            return _SELECTED
        return Author.UNDO if version.start_ts in self._marked else Author.OTHER

    def _read_table(self, parts: Sequence[PhysicalTable], *, is_reverted: bool) -> bool:
        """Add a table's changed rows to the dependency graph.

        Return whether any of the transactions to revert has written to the table.
        """
        live = [each for each in parts if each.until is None]
        if not live:
            return False
        sql = self._table_statements(live, is_reverted=is_reverted)
        self._statements[sql.name] = sql
        writes = TableWrites(self._plan.database, sql)
        for part in live:
            skipped = self._undecodable(part) if is_reverted else NO_KEYS
            writes.read(self._rows, part, self._author, skipped)
        self._plan.is_busy |= writes.is_busy(self._history.end_ts)
        constraints = Constraints(sql, self._references[sql.name.lower()])
        self._constraints[sql.name] = constraints
        present = sql.columns
        if self._live is not None and is_reverted:  # DDL can be later than the source's end.
            present = [self._live.column(live[0].definitions[-1].info, each) for each in present]
        self._column_changes[sql.name] = ColumnChanges(writes, present)
        if is_reverted and writes.has_later_locks():
            self._read_checks(sql.name.lower())
            self._parent_locks.find_updates(self._history, writes, constraints)
        omissions, has_same_keys = self._plan.omissions, self._request.has_same_keys
        safeguards = Safeguards(
            live,
            sql,
            constraints,
            self._entries,
            self._live,
            omissions,
            has_same_keys=has_same_keys,
        )
        if is_reverted:
            pinned = *constraints.inputs, *self._column_changes[sql.name].pinned, *safeguards.pinned
            writes.narrow = NarrowUpdates.of(sql, set(pinned))
        if self._request.has_same_keys and sql.primary:
            moves.match_primary_keys(writes)
        else:
            is_net, has_opaque_index = self._history.is_net, constraints.has_opaque_index
            moves.find_moves(writes, is_net=is_net, has_opaque_index=has_opaque_index)
        if is_reverted and safeguards.unreadable and not has_same_keys:
            self._plan.add_remark(Assumption(sql.name, None, _NOT_MOVED))
        is_selected, waiting, size = False, list[CandidateRow](), 0
        for first, later in _by_identity(writes.by_row()):
            if first.columns:
                write = first.write
                outcome = sole_reversal(sql.name, write.before, write.after, first.columns)
                candidate = CandidateRow(next(self._ids), write.ts, outcome, False)
                size += first.size
            elif later is None and is_reverted and _is_plain(writes, first):
                candidate = self._revert_sole_write(writes, constraints, first)
                size += first.size
            else:
                every = chain([first], later or ())
                id, row, is_exchanged = self._read_row(
                    writes, constraints, every, is_reverted=is_reverted
                )
                is_selected |= bool(row.since)
                if not row.since or not is_reverted:
                    if is_exchanged:
                        where = condition_of(row.current) if row.current else None
                        self._whereabouts.add_row(id, sql.name, where, None)
                    tokens = constraints.tokens([row.current], is_moved=writes.has_moves)
                    self._dependencies.add_tokens(id, tokens * 4)
                    continue
                candidate = CandidateRow(id, row.since, self._decide(writes, row), is_exchanged)
                size += sum(map(len, chain(row.before or (), row.after or (), row.current or ())))
            is_selected = True
            waiting.append(candidate)
            if len(waiting) >= _BATCH_ROWS or size >= _BATCH_BYTES:
                self._add_outcomes(writes, constraints, list(safeguards.check(waiting)))
                waiting, size = [], 0
        self._add_outcomes(writes, constraints, list(safeguards.check(waiting)))
        self._plan.remaining += ((sql.name, each) for each in sorted(safeguards.remaining))
        return is_selected

    def _undecodable(self, part: PhysicalTable) -> KeySet:
        """Return the keys of the changed rows that are corrupt, if such rows are skipped."""
        if not self._plan.omissions.skips_damaged:
            return NO_KEYS
        found = Omissions(Verdict([Flag.SKIP_DAMAGED]))
        for batch in read_changes(self._history, part):
            deque(decodable(batch, found), maxlen=0)
        self._plan.omissions.add(found.losses)
        return found.keys

    def _read_checks(self, parent: str) -> None:
        """Read the changes to the child tables of `parent`, to recognize foreign key locks."""
        children = {each.child for each in self._references[parent] if each.parent == parent}
        for name in sorted(children - self._parent_locks.tables):
            parts = [each for each in self._tables[name] if each.until is None]
            sql = self._table_statements(parts, is_reverted=False)
            batches = (
                batch
                for part in parts
                for batch in read_changes(self._history, part)
                if not part.describe_exchange(batch.definition)
            )
            self._parent_locks.add(sql, Constraints(sql, self._references[name]), batches)

    def _table_statements(
        self, parts: Sequence[PhysicalTable], *, is_reverted: bool
    ) -> TableStatements:
        counters = Counters(parts[0], self._live if is_reverted else None)
        substitutes = any(has_substitutes(self._rows, each) for each in parts)
        oldest = min(parts, key=lambda each: each.definitions[0].since)
        columns = column_history.ColumnHistory(oldest, self._plan.database)
        definition = parts[0].definitions[-1]
        return TableStatements(
            definition, columns, counters.safe_row_id, has_substitutes=substitutes
        )

    def _revert_sole_write(
        self, writes: TableWrites, constraints: Constraints, each: RowWrite
    ) -> CandidateRow:
        """Decide on a row that has one plain write and thus no history, and record its effects."""
        id, name, write = next(self._ids), writes.sql.name, each.write
        if constraints.is_parent:
            lost = constraints.lost_references(write.before, write.after)
            self._dependencies.add_losses(id, write, lost, "")
        if constraints.has_unique_index:
            self._add_replacement(id, name, each)
        outcome = sole_reversal(name, write.before, write.after)
        decision = self._column_changes[name].checked(outcome.decision, write.after)
        if decision is not outcome.decision:
            outcome = replace(outcome, decision=decision)
        return CandidateRow(id, write.ts, outcome, False)

    def _add_replacement(self, id: int, table: str, each: RowWrite) -> None:
        """Record a write to revert if it may be one half of a REPLACE by a unique index."""
        is_update = (each.write.before is None) == (each.write.after is None)
        if not is_update and not each.is_unrelated and not self._history.is_net:
            self._dependencies.add_replacement(id, table, each.write)

    def _read_row(
        self,
        writes: TableWrites,
        constraints: Constraints,
        own: Iterable[RowWrite],
        *,
        is_reverted: bool,
    ) -> tuple[int, RowHistory, bool]:
        """Build a row's history from its writes `own`, and record its dependencies.

        Return the ID assigned to the row, the history, and whether a later transaction may have
        swapped the row with another.
        """
        id, name, dependencies = next(self._ids), writes.sql.name, self._dependencies
        # Like ON UPDATE columns, generated ones change with other columns, and cause no conflict.
        row = RowHistory(writes.sql.automatic.union(writes.sql.generated))
        is_exchanged, last_loss = False, (0, set[Token]())
        for each in own:
            write = each.write
            if each.is_lock:
                if not row.since or write.author != Author.OTHER:
                    continue
                # The new child of a row that may have moved can belong to another key.
                if not is_exchanged and self._parent_locks.is_check(
                    each.txn, constraints, row.current
                ):
                    row.assumptions.add(_ONLY_A_CHECK)
                else:
                    row.add_lock(write.ts)
                continue
            if row.since and each.is_assumed:
                row.assumptions.add(_SAME_ROW)
            row.add(write)
            is_selected = write.author == Author.SELECTED
            is_same_row = not write.is_uncertain or write.author == Author.UNDO
            if lost := constraints.lost_references(
                write.before, write.after if is_same_row else None
            ):
                excluded = name if is_selected and not is_reverted else ""
                dependencies.add_losses(id, write, lost, excluded)
                last_loss = write.ts, lost
            elif write.author == Author.OTHER and write.before is None and write.after:
                dependencies.make_loss_final(id, *last_loss)
            ties = [name.encode() + token for token in each.ties]
            if is_selected and is_reverted:
                dependencies.add_ties(id, ties)
                if constraints.has_unique_index:
                    self._add_replacement(id, name, each)
            if write.author == Author.OTHER and is_reverted:
                self._whereabouts.add_write(id, write.ts, ties)
            is_exchanged |= bool(ties)
        return id, row, is_exchanged

    def _decide(self, writes: TableWrites, row: RowHistory) -> DecidedRow:
        keys = [key_of(e) for e in (row.before, row.after, row.current) if e and writes.has_undo]
        overwrites = self._request.overwrites and row.can_overwrite
        if keys and writes.is_reverted(keys):
            decision = RowDecision(row.current)
        else:
            decision = row.decide(overwrites=overwrites, ignores_locks=self._request.ignores_locks)
        if decision.wanted and writes.sql.generated:
            wanted = writes.sql.with_generated(decision.wanted, row.before, row.current)
            decision = replace(decision, wanted=wanted)
        decision = self._column_changes[writes.sql.name].checked(decision, row.current)
        overwrites &= decision.reason not in ("", CONVERTED, NARROWED)
        states, assumed = (row.before, row.after, row.current), sorted(row.assumptions)
        return DecidedRow(writes.sql.name, *states, decision, overwrites, assumptions=assumed)

    def _add_outcomes(
        self, writes: TableWrites, constraints: Constraints, rows: Sequence[CandidateRow]
    ) -> None:
        """Add decided rows to the dependency graph, with their unique and foreign key values."""
        dependencies, is_moved = self._dependencies, writes.has_moves
        have_tokens = is_moved or not constraints.is_empty
        # As long as no row to revert gains or loses a token, none can depend on another's.
        if have_tokens and not self._needs_tokens:
            self._needs_tokens = is_moved or any(
                each.outcome.decision.is_uncertain or constraints.may_change(each.outcome.states)
                for each in rows
                if not each.outcome.columns
            )
            batches = dependencies.outcomes() if self._needs_tokens else ()
            for id, outcome in chain.from_iterable(batches):
                earlier = self._constraints[outcome.table]
                dependencies.add_tokens(id, earlier.tokens(self._states(outcome), is_moved=False))
        dependencies.add_outcomes(rows, have_tokens=have_tokens)
        for row in rows:
            outcome = row.outcome
            if have_tokens and self._needs_tokens:
                tokens = constraints.tokens(self._states(outcome), is_moved=is_moved)
                dependencies.add_tokens(row.id, tokens)
            if row.is_exchanged:
                last = outcome.decision.wanted or outcome.current
                where = condition_of(last) if last else None
                is_lost = bool(outcome.decision.reason) and not outcome.is_overwritten
                lost_at = row.since if is_lost else None
                self._whereabouts.add_row(row.id, outcome.table, where, lost_at)

    def _states(self, outcome: DecidedRow) -> Sequence[Row | None]:
        """Return the states of a row, with each column at its own position."""
        if not outcome.columns:
            return outcome.states
        # The versions of a narrow row agree in the columns of all constraints.
        return [self._statements[outcome.table].widened(outcome.columns, outcome.current)] * 4

    def _steps(self, verdict: DependencyResult) -> list[Step]:
        """Return the statements that revert a row, and add its conflict, if any, to the plan."""
        outcome, plan = verdict.outcome, self._plan
        sql, decision, current = self._statements[outcome.table], outcome.decision, outcome.current
        wanted, reason = decision.wanted, decision.reason
        if outcome.columns:
            return [sql.narrow_step(outcome.columns, current, wanted)]
        self._add_hints(verdict)
        # An uncertain row that looks unchanged can be another row with the same values.
        if verdict.blocked is not None and (
            reason or decision.is_settled or decision.is_uncertain or wanted != current
        ):
            changed = range(len(sql.columns))
            columns = [n for n in changed if not (current and wanted) or current[n] != wanted[n]]
            if decision.is_settled:
                reason = ROW_DELETED
            columns = sorted({*columns, *decision.conflicting})
            self._add_conflict(outcome, verdict.blocked or reason, columns, is_overwritten=False)
            return []
        counted_as, columns, is_overwritten = "", [*decision.conflicting], outcome.is_overwritten
        if unfilled := self._column_changes[sql.name].unfilled(outcome):
            columns = sorted({*columns, *unfilled})
            if not reason:
                reason, is_overwritten = NOT_FILLED, self._request.overwrites
        if reason:
            counted_as = "overwritten" if is_overwritten else "conflicts"
            self._add_conflict(outcome, reason, columns, is_overwritten=is_overwritten)
        if wanted == current:
            is_void = outcome.before == outcome.after
            plan.counts[sql.name]["already_reverted"] += not reason and not is_void
            return []
        if wanted and decision.kept and not reason:
            kept = [each.column for each in sql.describe(decision.kept, None, None, None)]
            plan.add_remark(LaterWrite(sql.name, condition_of(wanted), kept))
        for text in outcome.assumptions:
            plan.add_remark(Assumption(sql.name, condition_of(wanted or current or ()), text))
        steps = sql.steps(
            outcome.after,
            current,
            wanted,
            replaces=verdict.is_donor,
            is_uncertain=decision.is_uncertain,
            time_zone=outcome.time_zone,
        )
        if counted_as:
            steps = [replace(each, counted_as=counted_as) for each in steps]
        # Foreign keys are not checked by TiDB, and other clients may write after the planning.
        if (constraints := self._constraints[sql.name]).has_foreign_keys:
            steps += [
                replace(steps[-1], action=_GUARD, parts=(), check=query, outcome="", guard=guard)
                for query, guard in constraints.guards(current, wanted)
            ]
        return steps

    def _add_hints(self, verdict: DependencyResult) -> None:
        """Record which option could revert a row that is left alone, or that its undo assumes."""
        outcome, decision = verdict.outcome, verdict.outcome.decision
        hints, is_blocked = self._hints[outcome.table], verdict.blocked is not None
        if is_blocked or (decision.reason and not outcome.is_overwritten):
            is_ambiguous = decision.is_uncertain or decision.reason == MAYBE_MOVED
            if is_ambiguous and self._statements[outcome.table].primary:
                hints.add(_TWO_READINGS)
            is_locked = decision.reason in (MAYBE_WRITTEN, LOCKED_WHILE_ABSENT)
            if is_locked and not self._request.ignores_locks:
                hints.add(_ONLY_LOCKED)
        assumes = outcome.assumptions or outcome.current is None
        if assumes and not is_blocked and decision.wanted != outcome.current:
            hints.add(_ASSUMED)

    def _add_conflict(
        self, outcome: DecidedRow, reason: str, columns: Iterable[int], *, is_overwritten: bool
    ) -> None:
        """Add a row's conflict to the plan; a row that moved is also listed under its old key."""
        before, after, current = outcome.before, outcome.after, outcome.current
        values = self._statements[outcome.table].describe(columns, before, after, current)
        places = {key_of(each): condition_of(each) for each in (before, after, current) if each}
        if not places:
            if outcome.decision.reason:
                self._plan.left_out.setdefault(outcome.table, reason)
            return
        where = places.pop(key_of(current or after or before or ()))
        self._plan.add_conflict(Conflict(outcome.table, where, reason, values, is_overwritten))
        if before and key_of(before) in places:
            former = Conflict(outcome.table, condition_of(before), _FORMER_KEY, [], is_overwritten)
            self._plan.add_conflict(former, is_counted=False)


def _by_identity(
    writes: Iterable[RowWrite],
) -> Iterator[tuple[RowWrite, Iterator[RowWrite] | None]]:
    """Yield each row's first write, and its later writes or None if it has none."""
    for own in map(itemgetter(1), groupby(writes, attrgetter("identity"))):
        first, second = next(own), next(own, None)
        yield first, None if second is None else chain([second], own)


def _is_plain(writes: TableWrites, each: RowWrite) -> bool:
    """Return whether a write is to be reverted, and nothing about it is in doubt."""
    write = each.write
    # An earlier undo can have reverted the key from which a row has moved.
    if writes.has_undo and writes.has_moves:
        return False
    return write.author == _SELECTED and not (each.is_lock or write.doubt or write.is_uncertain)


def _is_internal(parts: Sequence[PhysicalTable], wanted: TableFilter | None) -> bool:
    """Return whether only a pattern selects a system table that TiDB itself keeps its state in.

    Reverting its GC queue or DDL history would harm the cluster.
    """
    infos = [each.info for part in parts for each in part.definitions]
    return wanted is not None and all(
        each.database.is_system
        and each.full_name.lower() not in RELOADS
        and not wanted.names(each.database.name, each.name)
        for each in infos
    )
