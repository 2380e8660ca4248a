"""Name the keys in which a replayed log differs, and decide which a restore would get wrong."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from bkctl.keys import KeyRange, KeySet
from bkctl.pitr.replay.comparing.comparison import unused_indexes
from bkctl.pitr.replay.comparing.differences import (
    GroupDifferences,
    KeyGroup,
)
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.schema.table_names import TableNames
from bkctl.tidb.tablecodec import TablePart
from bkctl.verify.against.replay_plan import Replayed
from bkctl.verify.against.replay_report import Cause, DifferingKind, Handled, ReplayFinding

# Finding a cause reads parts of the log again.
_MOST_EXPLAINED = 200


class Judge:
    """Turns the differences between a replayed log and a later backup or store into findings."""

    def __init__(self, replayed: Replayed, tables: Sequence[TableInfo]) -> None:
        self._replayed, self._tables = replayed, tables
        self.names = TableNames.of([*replayed.base_tables, *replayed.tables, *tables])
        self.handled: dict[Handled, dict[str, None]] = {}

    def note_omitted(self, expected: KeySet, in_neither: Iterable[TableInfo] = ()) -> None:
        """List the tables that were not compared, because they are dropped or not in a backup."""
        for table in in_neither:
            self._note(Handled.IN_NEITHER, table.full_name)
        ids = {each for table in self._tables for each in table.physical_ids}
        ids |= {each for table in self._replayed.tables for each in table.physical_ids}
        for table in self._replayed.base_tables:
            for number, name in table.physical_names.items():
                if number not in ids and (number == table.id or table.id in ids):
                    self._note(Handled.DROPPED, name)
        for table in self._tables:
            if not table.database.is_system and keys_of_ids(table.physical_ids) - expected:
                self._note(Handled.NOT_IN_BASE, table.full_name)

    def findings(
        self, tallies: dict[KeyGroup, GroupDifferences], *, explains: bool
    ) -> list[ReplayFinding]:
        """Return a finding for each table or index in `tallies` that a restore would get wrong.

        User tables come first. With `explains`, the causes of the first findings are looked up.
        """
        system = {e for t in self._tables if t.database.is_system for e in t.physical_ids}
        groups = sorted(
            self._wrong_groups(tallies),
            key=lambda each: (not each.table_id or each.table_id in system, each.is_meta, each),
        )
        return [
            self._finding(each, tallies[each], explains and number < _MOST_EXPLAINED)
            for number, each in enumerate(groups)
        ]

    def _wrong_groups(self, groups: Collection[KeyGroup]) -> Iterator[KeyGroup]:
        current, unused = TableNames.of(self._tables), unused_indexes(groups, self._tables)
        rebuilt: KeySet | None = None
        for group in groups:
            if not group.index_id or group.table_id not in current.tables:
                yield group
                continue
            table = current.tables[group.table_id]
            if group in unused:
                self._note(Handled.UNUSED_INDEX, table)
                continue
            if rebuilt is None:
                gaps = self._replayed.gaps.indexes()
                rebuilt = KeySet.of(keys for gap in gaps for keys in gap.keys.ranges)
            part = TablePart(group.table_id, group.index_id)
            if rebuilt.has(KeyRange(part.prefix, part.end)):
                index = current.indexes[group.table_id, group.index_id]
                self._note(Handled.REBUILT, f"{index} of {table}")
            else:
                yield group

    def _note(self, reason: Handled, name: str) -> None:
        self.handled.setdefault(reason, {})[name] = None

    def _finding(self, group: KeyGroup, tally: GroupDifferences, explains: bool) -> ReplayFinding:
        if group.is_meta:
            subject = DifferingKind.SCHEMA if group.table_id else DifferingKind.META
        else:
            subject = DifferingKind.INDEX if group.index_id else DifferingKind.ROWS
        table = self.names.tables.get(group.table_id, "")
        index = self.names.indexes.get((group.table_id, group.index_id), "")
        cause, evidence = Cause.UNKNOWN, ""
        if tally.last_ts:
            is_older = tally.last_ts <= self._replayed.log.start_ts
            cause = Cause.BEFORE_BASE if is_older else Cause.NOT_LOGGED
        if explains and table and not group.is_meta:
            gaps = self._replayed.gaps
            if loads := gaps.loads(group.table_id):
                cause, evidence = Cause.IMPORT, loads[0].evidence
            elif evidence := gaps.excluded(group.table_id):
                cause = Cause.FILTER
        return ReplayFinding(subject, group.table_id, table, index, tally, cause, evidence)
