"""Find the commits that a log has lost, by later backups and by the traces of lost files."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial

from msgspec.structs import replace

from bkctl.codec.tso import compose
from bkctl.keys import ALL_KEYS, NO_KEYS, KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.pitr.log.schemas import ids_created_after
from bkctl.pitr.replay.comparing.comparison_record import parts_of
from bkctl.pitr.replay.comparing.cross_check import CrossCheck
from bkctl.pitr.replay.comparing.later_backups import LaterBackups
from bkctl.pitr.replay.comparing.mismatches import Mismatch
from bkctl.pitr.replay.evidence.loads import Load
from bkctl.pitr.replay.evidence.loss_signs import LossSign, SignFinder, settings_ids
from bkctl.pitr.replay.evidence.missing_stores import BaseStores, missing_store
from bkctl.pitr.replay.log_gap import LogGap, describe_index, describe_table
from bkctl.pitr.replay.logged_tables import LookAhead, keys_of_parts
from bkctl.pitr.replay.range_passes import RangePasses
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.tidb.schema.meta_reader import Needed, TableInfo
from bkctl.tidb.tablecodec import META_KEYS, TablePart
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice

# A table without writes this close to a suspected loss says nothing about it.
_NEAR = compose(600_000, 0)
_SYSTEM = Needed(database=lambda each: each.is_system)


class LossFinder:
    """Compares the keys that a command reads with later backups, and suspects the unproven ones.

    `warnings` names evidence that was unreadable. A history also reads the versions from
    `first_ts` on.
    """

    def __init__(self, ahead: LookAhead, first_ts: int | None) -> None:
        self._ahead, self._logged, self.warnings = ahead, ahead.logged, ahead.warnings
        self._log, self._base = log, base = ahead.logged.log, ahead.logged.base
        self._later = LaterBackups(base.storage, base.chain, log, self.warnings.append, first_ts)
        self._passes: RangePasses | None = None
        self._expected = self._pending = self._stated = self._empty = NO_KEYS
        self._signs: dict[int, SignFinder] = {}
        self._judged: dict[Mismatch, bool] = {}
        self._doubted_after = MAX_TS

    @property
    def has_later_backups(self) -> bool:
        return bool(self._later.backups)

    def expect(self, keys: KeySet, tables: Iterable[int], passes: RangePasses | None) -> None:
        """Announce that `keys` are read, so that they are compared with later backups on demand.

        `tables` has the IDs of the tables and partitions among them. The other keys have no data
        that is used, so they pass with the rest.
        """
        if not self._later.backups or not (keys := keys - self._expected):
            return
        own = keys & parts_of((0, *tables))
        self._passes, self._expected = passes, self._expected | keys
        self._pending, self._empty = self._pending | own, self._empty | (keys - own)
        system = (id for e in self._ahead.events.system_tables.values() for id in e.physical_ids)
        self._stated |= own - META_KEYS - keys_of_ids(system)

    def check_unread(self, keys: KeySet, passes: RangePasses | None) -> list[Notice]:
        """Check the rows `keys` of tables that are not read, as far as that costs little.

        Return a suspicion about the other tables, unless a recorded comparison has checked them.
        """
        self._compared.check(keys, passes, is_unread=True)
        reason = (
            "the log may lack a part of the transaction in large tables, which have not been "
            "compared with a later backup; run bkctl verify --log first"
        )
        large = keys & self._later.too_large
        return [Notice(Kind.LOG_UNOBSERVED, {"reason": reason}, large)] if large else []

    @property
    def _compared(self) -> LaterBackups:
        if self._pending:
            self._later.check(self._pending, self._passes)
            self._pending = NO_KEYS
        return self._later

    @property
    def cross_check(self) -> CrossCheck:
        """How far later backups have proven the keys that were compared so far."""
        if self._doubted_after < MAX_TS:
            return CrossCheck(unchecked_after=self._doubted_after)
        return self._later.cross_check(self._stated)

    def unproven(self, keys: KeySet) -> list[Notice]:
        """Return what speaks against those of the expected `keys` that no later backup proves.

        A flush has the commits of all tables, so a loss in one may extend to the others.
        """
        later, found = self._compared, list[Notice]()
        for after_ts, own in later.exposed(keys).items():
            if not (losses := [each for each in self._losses() if each.end_ts > after_ts]):
                continue
            # The log cannot show that a key stayed unchanged if it lacks commits of that time.
            times = later.first_ts, self._log.end_ts + _NEAR
            if not any(each.may_span(*times) for each in losses):
                own = (own - later.passed) | later.written_again(own)
            if own:
                self._doubted_after = min(self._doubted_after, after_ts)
                found.append(Notice(Kind.LOG_UNOBSERVED, {"reason": self._spread(losses[0])}, own))
        for name, own in later.unread(keys):
            reason = f"the log may lack changes: it was not compared with the later backup {name}"
            found.append(Notice(Kind.LOG_INCOMPLETE, {"reason": reason}, own))
        return found

    def _spread(self, loss: Mismatch) -> str:
        return (
            f"the log lacks changes to {self._describe(loss.difference.table_id)} between the "
            f"backups {loss.base} and {loss.later}, so it may also lack changes to the selected "
            "rows that no backup can show. Run bkctl verify --log for details"
        )

    def _describe(self, physical_id: int) -> str:
        names = (describe_table(e) for e in self._logged.tables if physical_id in e.physical_ids)
        return next(names, f"the table with the ID {physical_id}")

    def _losses(self) -> list[Mismatch]:
        """Return the differences in any tables that show lost commits."""
        own = (each for found in self._later.mismatches.values() for each in found)
        for each in (*own, *self._surveyed):
            if each not in self._judged:
                self._judged[each] = self._ahead.run(partial(self._is_loss, each))
        return [each for each, is_loss in self._judged.items() if is_loss]

    @cached_property
    def _surveyed(self) -> list[Mismatch]:
        """The differences in the smallest tables, and the recorded ones in all others."""
        base, log = self._base, self._log
        jobs, until = self._logged.followed_jobs
        ids = {id for each in self._logged.tables for id in each.physical_ids}
        ids |= {id for each in jobs for id in each.job.resulting_ids}
        keys, in_base = parts_of(ids - {0}), base.chain.coverage.complete_keys
        if keys - in_base:
            new = ids_created_after(base.with_schemas or base.chain, log.log, log.work_dir, until)
            keys &= in_base | keys_of_ids(new)
        return self._later.survey(keys, self._passes)

    def _is_loss(self, mismatch: Mismatch) -> bool:
        """Return whether neither ingested files nor the task's filter explain a difference."""
        own = mismatch.difference
        loads = self._ahead.until(mismatch.end_ts).loads.by_id.get(own.table_id, [])
        loads = [each for each in loads if each.ts <= mismatch.end_ts]
        if own.is_meta:
            return not loads and mismatch.since([]) < MAX_TS
        has_deletes = own.extra_ts and not any(each.overwrites for each in loads)
        if not (has_deletes or (own.lost_ts and not loads)):
            return False
        if own.index_id:
            return TablePart(own.table_id, own.index_id) in self._logged_indexes
        return not self._ahead.scope.excludes(own.table_id)

    @cached_property
    def _logged_indexes(self) -> set[TablePart]:
        """The indexes that were complete at the selected time, without any ingested entries."""
        if not self._ahead.scope.is_complete:
            return set()
        own = ((id, e.id) for t in self._logged.tables for id in t.physical_ids for e in t.indexes)
        unlogged = self._logged.ingested_indexes() | self._logged.indexes_unfinished_at_base()
        return {TablePart(*each) for each in own} - unlogged

    def signs(
        self, keys: KeySet, *, in_rows: bool, expect: Callable[[], None] = lambda: None
    ) -> list[Notice]:
        """Return the suspicions that the log lacks changes to `keys`, which no backup has refuted.

        With `in_rows`, their own records are searched too, besides those of TiDB. `expect` is
        called if there is a sign, and may announce `keys`.
        """
        found, keys = list[Notice](), keys - META_KEYS
        if rest := keys - self.passed(keys):
            found += *self._lost_files(rest, in_rows, expect), *self._suspected_differences(rest)
        return found or self._hidden_losses(keys, in_rows)

    def _hidden_losses(self, compared: KeySet, in_rows: bool) -> list[Notice]:
        """Return a sign that no outage can cause, for keys that a backup has after a new write."""
        for after_ts, own in self._later.exposed(compared).items():
            if keys := self._later.written_again(own):
                finder = self._sign_finder(max(after_ts, self._log.start_ts))
                if sign := finder.first_of_lost_records(keys if in_rows else NO_KEYS):
                    self._doubted_after = min(self._doubted_after, after_ts)
                    return [Notice(Kind.LOG_SIGN, {"sign": sign}, keys)]
        return []

    def _suspected_differences(self, keys: KeySet) -> Iterator[Notice]:
        for each in self._compared.suspected:
            own = each.difference
            if each.since([]) > self._log.end_ts or not (own.is_meta or each.keys & keys):
                continue
            for table in (e for e in self._logged.tables if own.table_id in e.physical_ids):
                reason = (
                    f"the log may lack deletes or DDL of {describe_table(table)}: it differs from "
                    f"the later backup {each.later}, which may itself be incomplete"
                )
                affected = keys_of_ids(table.physical_ids) if own.is_meta else each.keys
                if affected := (affected & keys) - self._later.passed:
                    yield Notice(Kind.LOG_UNOBSERVED, {"reason": reason}, affected)

    def _lost_files(self, keys: KeySet, in_rows: bool, expect: Callable[[], None]) -> list[Notice]:
        searched, start_ts = keys if in_rows else NO_KEYS, self._log.start_ts
        if not (sign := self._sign(searched, start_ts)):
            return []
        expect()
        # An undo reads up to the checkpoint, so a backup can check only the earlier part.
        if (checked := self._checked_through(keys)) > start_ts:
            sign = self._sign(searched, checked)
        return [Notice(Kind.LOG_SIGN, {"sign": sign}, keys - self.passed(keys))] if sign else []

    def _sign(self, keys: KeySet, after_ts: int) -> LossSign | None:
        store = self._missing_store if after_ts < self._log.end_ts else None
        return store or self._sign_finder(after_ts).first(keys)

    def _sign_finder(self, after_ts: int) -> SignFinder:
        if after_ts not in self._signs:
            self._signs[after_ts] = SignFinder(
                replace(self._log, start_ts=after_ts),
                lambda: settings_ids(self._base.tables(_SYSTEM)),
            )
        return self._signs[after_ts]

    @cached_property
    def _missing_store(self) -> LossSign | None:
        base = self._base.chain.chain.backups[-1]
        sequences = base.report.store_sequences if base.report else ()
        stores = BaseStores(base.backup_dir, base.meta.end_version, sequences)
        return missing_store(self._log.log, stores)

    def _checked_through(self, keys: KeySet) -> int:
        """Return the time up to which later backups have checked the expected `keys`."""
        if not keys - self.passed(keys):
            return self._log.end_ts
        # br backs up only some system tables, so the others count as checked with the user's.
        return max(map(self._later.compared_through, (self._stated, keys)))

    def passed(self, keys: KeySet) -> KeySet:
        """Return those of `keys` that equal a backup from the selected time or later."""
        passed = self._compared.passed
        return (keys & passed) | (keys & self._empty) if passed else NO_KEYS

    def difference(self, physical_id: int) -> Iterator[LogGap]:
        """Yield a gap if a later backup shows that the log lacks a table's transactions."""
        found = (each for each in self._mismatches(physical_id) if not each.difference.index_id)
        for each in found:
            # The rows of a recorded load are not transactions.
            if not (each.is_of_rows and self.loads(physical_id)) or each.difference.extra_ts:
                name = self._describe(physical_id)
                reason = f"the log lacks changes to {name}: {each.evidence(self._log.end_ts)}"
                yield LogGap(keys_of_ids([physical_id]), reason)
                return

    def differing_metadata(
        self, select: Callable[[Sequence[TableInfo]], KeySet]
    ) -> Iterator[LogGap]:
        """Yield the selected tables whose indexes or definitions differ from a later backup.

        `select` returns the selected keys of some tables, which the replay may not have.
        """
        later, at = self._compared, self._log.end_ts
        found = [e for id in list(later.mismatches) for e in self._mismatches(id)]
        if not (found := [each for each in found if not each.is_of_rows]):
            return
        theirs = list(later.tables(each for each in found if each.difference.is_meta))
        selected = select([*self._logged.tables, *theirs]) if theirs else ALL_KEYS
        tables = {id: e for e in (*theirs, *self._logged.tables) for id in e.physical_ids}
        for each in found:
            own, evidence = each.difference, each.evidence(at)
            table = tables.get(own.table_id)
            if not own.table_id:
                gap = LogGap(each.keys, f"the log lacks changes to TiDB's metadata: {evidence}")
            elif table is None:
                continue
            elif own.is_meta:
                reason = f"the log lacks changes to {describe_table(table)}: {evidence}"
                gap = LogGap(keys_of_ids(table.physical_ids) & selected, reason)
            elif name := next((e.name for e in table.indexes if e.id == own.index_id), ""):
                gap = LogGap(
                    keys_of_parts(TablePart(id, own.index_id) for id in table.physical_ids),
                    f"the log lacks entries of {describe_index(name, table)}: {evidence}",
                    (table.id, own.index_id),
                )
            else:
                continue
            if gap.keys:
                yield from self._unless_salvaged(gap)

    def _mismatches(self, physical_id: int) -> list[Mismatch]:
        """Return the differences from later backups that concern the selected time."""
        found, at = self._compared.mismatches.get(physical_id, ()), self._log.end_ts
        return [each for each in found if self._ahead.run(partial(self._since, each)) <= at]

    def _since(self, mismatch: Mismatch) -> int:
        own, ahead = mismatch.difference, self._ahead.until(mismatch.end_ts)
        since = mismatch.since([] if own.is_meta else ahead.loads.by_id.get(own.table_id, []))
        # Under a filter, a commit may have replaced others that the log lacks too.
        is_exact = since == MAX_TS or self._ahead.scope.is_complete
        return since if is_exact else min(since, self._log.end_ts)

    def loads(self, physical_id: int) -> list[Load]:
        """Return the imports and restores that the log records for a table or partition."""
        found = self._ahead.run(lambda: self._ahead.loads.by_id.get(physical_id, []))
        return [each for each in found if each.ts <= self._log.end_ts]

    def _unless_salvaged(self, gap: LogGap) -> Iterator[LogGap]:
        """Yield `gap`, unless corrupt log files were skipped, which could explain it.

        In that case, only record the gap's keys as possibly wrong.
        """
        salvage = self._log.log.salvage
        if salvage is None or not salvage.losses:
            yield replace(gap, is_inferred=True)
            return
        for keys in gap.keys.ranges:
            salvage.add(keys, f"the log is damaged, or else {gap.reason}")
