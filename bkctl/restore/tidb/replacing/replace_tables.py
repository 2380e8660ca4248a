"""Replaces the cluster's tables with the restored ones (`restore --tidb --replace`).

1. plan      find the old tables, and refuse a swap that would break a foreign key or a changefeed
2. clean up  drop what dead runs have left of these tables, and finish their swaps
3. swap      after the checks, add the foreign keys among the new tables, and rename old and new
4. finish    move the keys of live children to the new parents, and drop or keep the old tables

A view is replaced with CREATE OR REPLACE. A sequence stays, and is advanced.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack

from bkctl.clients.sql import StatementRejectedError
from bkctl.errors import UsageError
from bkctl.restore.cluster.checks.subscribers import Changefeed
from bkctl.restore.left_sql import LeftSql, Phase
from bkctl.restore.tidb.model import Replacement
from bkctl.restore.tidb.objects.create_tables import STAMPS, folded, read_tables
from bkctl.restore.tidb.objects.privileges import check_grants
from bkctl.restore.tidb.objects.publish_tables import (
    DENIED,
    batches,
    enforces_foreign_keys,
    has_key,
)
from bkctl.restore.tidb.objects.references import Reference, plan_own_keys
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.progress import json_digest
from bkctl.restore.tidb.replacing import carry_over
from bkctl.restore.tidb.replacing.move_keys import (
    drop_foreign_key,
    is_stand_in,
    moving_statements,
    obstacle_to_move,
)
from bkctl.restore.tidb.replacing.old_tables import (
    LiveTables,
    OldTable,
    is_set_aside,
    name_aside,
    name_of,
)
from bkctl.restore.tidb.replacing.run_lease import is_alive, showing_life
from bkctl.restore.tidb.replacing.swap_order import connected, swap_statement
from bkctl.restore.tidb.session import sql_phase
from bkctl.restore.tidb.settings.ttl import set_ttl
from bkctl.restore.tidb.steps.job import Job
from bkctl.restore.tidb.steps.publisher import Publisher
from bkctl.tidb.rewrite.rename_rules import TableName, renaming, shown_name
from bkctl.tidb.schema.ddl import add_foreign_key, create_statement, quoted
from bkctl.tidb.schema.table_info import NOT_NULL, ForeignKey, Table
from bkctl.user_data import private
from bkctl.verdict.decision import is_doubt
from bkctl.verdict.notice import routine

# TiDB stores the definitions of a statement's tables in one entry, of at most 6 MiB by default.
_MOST_CONNECTED_BYTES = 5 << 20


class Replacer(Publisher):
    """Swaps the restored tables with the cluster's tables of the same names.

    `why_kept` is the reason to keep the old tables, or "". `problems` are left to the user.
    """

    counts_orphans_last = True

    def __init__(self, job: Job) -> None:
        """Find the old tables."""
        super().__init__(job)
        tables = self._tables = job.tables
        self._request, self._pd, self._sql = job.request, job.pd, job.sql
        self._records, self._names = job.records, list(job.records)
        self.problems: list[str] = []
        self._repairs: list[LeftSql] = []
        self._kept: list[OldTable] = []
        self._moved: dict[TableName, None] = {}
        self._live = live = LiveTables(job.pd)
        for each in tables.unpublished:
            name = each.new_name
            is_own = tables.has(each) and tables.temporary_name(each) == name
            if folded(name) in live.infos and not is_own:
                tables.replaced[name] = live.definition(name)
        old_tables = self._old_tables(live)
        copies = {each.new_name for each in tables.remaining if each.is_copy}
        for old in old_tables:
            if old.former in copies and (keys := _keys_to_live(live.definition(old.name))):
                tables.pending_keys.setdefault(old.former, []).extend(keys)
            if old.former in tables.published and old.named_id == self._records[old.former].old_id:
                tables.replaced[old.former] = live.definition(old.name)
        self.why_kept = self._why_live()
        # A renamed table has lost the version by which the interrupted run has recognized it.
        if any(e.is_kept and e.id == self._records[e.former].old_id for e in old_tables):
            self.keep_because("the interrupted run has kept its old tables")
        self._is_live = bool(self.why_kept)
        self._waiting = [each for each in tables.unpublished if each.new_name in tables.replaced]

    @property
    def run_id(self) -> str:
        """A name that is the same whenever a command replaces these tables again."""
        wanted, renames = self._request.into.what.tables, self._request.renames
        databases = sorted({database for database, _ in self._names})
        rules = sorted(renames.databases.items()), sorted(renames.tables.items())
        selection = wanted and (wanted.texts, wanted.partitions)
        return f"replace-{json_digest((self._pd.cluster_id, databases, selection, rules))}"

    def _why_live(self) -> str:
        """Return why the old tables may have writes that no backup has, or ""."""
        plan, newest = self._job.plan, self._job.source.reader.newest[1]
        source_cluster = newest.cluster_id or plan.chain[-1].facts.cluster_id
        if self._pd.cluster_id == source_cluster:
            return "this is the backup's own cluster"
        if not source_cluster:
            return "the backup does not say which cluster it is of"
        if self._pd.cluster_id in plan.successors:
            return "this cluster has followed the backup's cluster in the repository"
        return "this cluster was made from the backup's cluster" * self._has_originals()

    def _has_originals(self) -> bool:
        """Return whether a table to be replaced has come from the source with `restore --pd`.

        An equal ID can be a coincidence, and a sequence keeps its version through every refresh.
        """
        tables, infos = self._tables, self._live.infos
        old = ((tables.replaced.get(e.new_name), e) for e in tables.chosen if e.has_rows)
        found = ((infos.get(folded(each.old_name)), each) for each in tables.chosen)
        return any(table and table.id == each.table.id for table, each in old) and any(
            info and (info.id, info.document.get("update_timestamp")) == each.version
            for info, each in found
        )

    def keep_because(self, reason: str) -> None:
        """Keep the old tables, because the new ones are in doubt."""
        self.why_kept = self.why_kept or reason

    def _keep_if_in_doubt(self) -> None:
        source, notices = self._job.source, self._request.into.what.verdict.notices
        if (
            source.problems
            or source.plan_with_own_gaps().is_inexact
            or any(map(is_doubt, notices))
            or not all(map(source.is_whole, self._tables.remaining))
        ):
            self.keep_because("the restored data may be incomplete")
        if any(each.findings or not each.is_exact for each in self._records.values()):
            self.keep_because("not all checks of the restored tables have passed")

    def _old_tables(self, live: LiveTables) -> list[OldTable]:
        """Return what this or an earlier run has set aside, if a table has taken its place."""
        return [
            each
            for each in live.old_tables(self._names)
            if each.named_id in (each.id, self._records[each.former].old_id)
            and folded(each.former) in live.infos
        ]

    def _aside(self, name: TableName) -> TableName:
        return name_aside(name, self._tables.replaced[name].id, is_kept=bool(self.why_kept))

    def _refusal(self, each: ChosenTable, why: str) -> UsageError:
        copy = renaming([each.old_name], "restored", self._live.infos)
        refusal = UsageError(f"cannot replace {each.display_name}: {why}")
        return refusal if each.is_copy else refusal.advising(copy)

    def check(self) -> None:
        """Raise UsageError if a swap would fail, or would cost a live table its foreign key."""
        tables, live = self._tables, self._live
        self._keep_if_in_doubt()
        for each in self._waiting:
            old, notes = tables.replaced[each.new_name], tables.notes[each.new_name]
            if old.kind != each.table.kind:
                why = f"it is a {old.kind} here, and a {each.table.kind} in the backup"
                raise self._refusal(each, f"{why}. Drop it or rename it first")
            if loader := live.infos[folded(each.new_name)].loader:
                raise self._refusal(each, f"{loader} is loading it. Wait until that has ended")
            self._records[each.new_name].old_id = old.id
            original = each.original or each.table
            notes += carry_over.describe_lost_settings(old, original, is_cached=each.is_cached)
            if old.sequence is not None:
                tables.published[each.new_name] = old
        parents = {folded(each.new_name): each for each in self._waiting}
        for key in self.live_children():
            each, child = parents[folded(key.parent)], live.definition(key.child)
            if why := obstacle_to_move(child, key.key, each.table):
                what = f"{shown_name(key.child)} would lose its {key.describe()}"
                raise self._refusal(each, f"{what}, because {why}. Change or drop that key first")
        check_grants(self._sql, tables, lambda message: None, self.live_children())

    def live_children(self) -> list[Reference]:
        """Return the foreign keys of other tables that TiDB will move along with an old table."""
        old = {folded(each.new_name) for each in self._waiting if each.has_rows}
        unfinished = {name for name, _ in self._live.unfinished(self._names)}
        keys = [
            each
            for each in self._live.references
            if each.key.is_enforced and folded(each.parent) in old
            if not (
                folded(each.child) in old or each.child in unfinished or is_set_aside(each.child)
            )
        ]
        return keys if keys and enforces_foreign_keys(self._sql) else []

    def _groups(self, tables: Sequence[ChosenTable]) -> list[list[ChosenTable]]:
        """Divide the tables with temporary names into groups that old or new keys connect."""
        own = (e for e in plan_own_keys(self._tables, will_enforce=False) if not e.left_out)
        renamed = [each for each in tables if each.new_name not in self._tables.in_place]
        return connected(renamed, [*(each.reference for each in own), *self._live.references])

    def feed_obstacles(self, feeds: Sequence[Changefeed]) -> Iterator[tuple[ChosenTable, str]]:
        """Yield the tables whose swap would stop a changefeed or get lost in it, and why."""
        tables = self._tables
        for group in self._groups(tables.with_rows) if feeds else ():
            old = [tables.replaced[e.new_name] for e in group if e.new_name in tables.replaced]
            is_mixed = len({*map(_has_row_key, (*old, *(e.table for e in group)))}) > 1
            for each in (each for each in group if each.new_name in tables.replaced):
                name, temporary = each.new_name, tables.temporary_name(each)
                old_id = tables.replaced[name].id
                asides = (name_aside(name, old_id, is_kept=e) for e in (False, True))
                moves = [(temporary, name), *((name, aside) for aside in asides)]
                for feed in feeds:
                    if not all(feed.follows_rename(*move) for move in moves):
                        yield each, f"{feed.label} would not follow the RENAME TABLE"
                    elif is_mixed and any(feed.takes(one.new_name) for one in group):
                        why = "a RENAME TABLE of tables with and without a unique key"
                        yield each, f"{feed.label} would stop at {why}"

    def claim(self, feeds: Sequence[Changefeed], stack: ExitStack) -> None:
        """Raise UsageError if a changefeed cannot replicate a swap, or another run is at work."""
        for each, why in self.feed_obstacles(feeds):
            raise self._refusal(each, f"{why}. Drop the table first, and omit --replace")
        if not self._job.is_dry_run:
            self._check_alone()
            stack.enter_context(showing_life(self._pd, self._job.progress.stamp))

    def _abandoned(self) -> dict[TableName, int]:
        found = self._live.unfinished(self._names)
        return {name: stamp for name, stamp in found if stamp != self._job.progress.stamp % STAMPS}

    def _check_alone(self) -> None:
        """Raise UsageError if another run is replacing some of the same tables."""
        for stamp, name in {stamp: name for name, stamp in self._abandoned().items()}.items():
            if is_alive(self._pd, stamp, self._job.warn):
                raise UsageError(
                    f"another restore is still loading {shown_name(name)}. Wait until it has "
                    "ended, or stop it, and repeat this command"
                )

    def clean_up(self) -> None:
        """Drop the temporary tables of dead runs, and finish their swaps."""
        tell = self._job.warn
        if abandoned := self._abandoned():
            tell(routine(f"dropping {len(abandoned):,} temporary tables of an unfinished restore"))
        for name in abandoned:
            self._sql.rows(f"DROP TABLE IF EXISTS {quoted(*name)}")
        old = self._old_tables(self._live)
        if old or any(is_stand_in(each.key) for each in self._live.references):
            busy = {folded(name) for e in self._live.references for name in (e.child, e.parent)}
            self._sql.wait_for_jobs(busy | {folded(each.name) for each in old}, tell)
            self._move_children()
            self._retire(is_last=False)
            self.problems, self._repairs = [], []  # They are found again after the swap.

    def hold_back(self, feeds: Sequence[Changefeed], problems: dict[TableName, str]) -> None:
        """Add the tables that a changefeed or a failed table keeps from the swap to `problems`."""
        for each, why in self.feed_obstacles(feeds):
            problems.setdefault(each.new_name, why)
        failed = set(problems)
        for group in self._groups(self._tables.with_rows) if failed else ():
            if culprit := next((each for each in group if each.new_name in failed), None):
                why = f"foreign keys connect it to {culprit.display_name}, which failed the checks"
                problems |= {each.new_name: why for each in group if each.new_name not in failed}

    def publish(self, finished: Sequence[ChosenTable], *, is_replicated: bool) -> list[str]:
        """Swap the `finished` objects with the old ones, and return what is left to the user."""
        self._keep_if_in_doubt()
        self._prepare(finished)
        lost = super().publish(finished, is_replicated=is_replicated)
        self._finish()
        return [*lost, *self.problems]

    def _prepare(self, checked: Sequence[ChosenTable]) -> None:
        """Look up the old tables again, and note what the checkpoint must have before the swap."""
        tables, self._live = self._tables, LiveTables(self._pd)
        for each in checked:
            name, record = each.new_name, self._records[each.new_name]
            if tables.replaced.pop(name, None) is None:
                continue  # A table that has appeared during the load makes the RENAME fail.
            if folded(name) in self._live.infos:
                old = tables.replaced[name] = self._live.definition(name)
                record.old_id = old.id
                if old.view and self.why_kept and _differs(old, each.table):
                    statement = private(create_statement(old, quoted(*name)))
                    tables.notes[name].append(f"the view that it replaces was: {statement}")
                    record.keep_notes(tables.notes[name])

    def _swap(self, checked: Sequence[ChosenTable], *, is_replicated: bool) -> None:
        """Give the `checked` tables their final names, and the old tables other names."""
        tables, sql = self._tables, self._sql
        groups = self._groups(checked)
        self._connect([each for group in groups for each in group])
        old = {e.new_name: tables.temporary_name(e) for e in checked}
        self._continue_ids({name: own for name, own in old.items() if name in tables.replaced})
        self._advance_sequences(is_kept=bool(self.why_kept) or len(checked) < len(tables.with_rows))
        live = LiveTables(self._pd)
        parents = {folded(each.parent) for each in live.references if each.key.is_enforced}

        def size(each: ChosenTable) -> int:
            info = live.infos.get(folded(each.new_name))
            return each.definition_size + (len(info.stored) if info else 0)

        parts: list[list[ChosenTable]] = []
        for group in groups:
            first, *others = batches(group, size, len(group), _MOST_CONNECTED_BYTES)
            parts += first, *others
            if others:
                note = "the tables that foreign keys connect to it were too many for one statement"
                tables.notes[first[0].new_name].append(note)
        for batch in batches(parts, lambda part: sum(map(size, part)), 1 if is_replicated else 100):
            own = [each for part in batch for each in part]
            replaced = [each.new_name for each in own if each.new_name in tables.replaced]
            with sql_phase("TiDB is swapping the tables, which waits for their open transactions"):
                for name in (e for e in replaced if tables.replaced[e].cache_table_status):
                    sql.rows(f"ALTER TABLE {quoted(*name)} NOCACHE")  # It cannot be renamed.
                aside = ((name, self._aside(name)) for name in replaced)
                new = ((tables.temporary_name(each), each.new_name) for each in own)
                sql.rows(swap_statement(aside, new, parents))
        self._move_children()
        tables.published |= read_tables(self._pd, (each.new_name for each in checked))

    def _connect(self, waiting: Sequence[ChosenTable]) -> None:
        """Add the foreign keys among the new tables, which TiDB rewrites when it renames them.

        Keys to live tables would hold up the application, so they follow the swap. So do those that
        TiDB does not enforce, and therefore does not rewrite.
        """
        tables = self._tables
        if not (any(each.foreign_keys for each in waiting) and enforces_foreign_keys(self._sql)):
            return
        names = {each.new_name: tables.temporary_name(each) for each in waiting}
        for own in plan_own_keys(tables, will_enforce=True):
            child, parent = names.get(own.reference.child), names.get(own.reference.parent)
            key = own.reference.key
            if own.left_out or not child or not parent:
                continue
            try:
                if not has_key(self._live.definition(child), key):
                    self._sql.rows(add_foreign_key(key, quoted(*child), quoted(*parent)))
            except StatementRejectedError as e:
                if e.code in DENIED:
                    raise
                self.keep_because("TiDB rejects a foreign key")  # `publish` reports it.

    def _continue_ids(self, successors: Mapping[TableName, TableName]) -> None:
        """Keep new tables from giving out the IDs that a live cluster's old tables have used."""
        if not (self._is_live and successors):
            return
        found = read_tables(self._pd, (*successors, *successors.values()))
        for old, new in successors.items():
            if old in found and new in found:
                own = quoted(*old), found[old], quoted(*new), found[new]
                carry_over.continue_ids(self._sql, *own)

    def _advance_sequences(self, *, is_kept: bool) -> None:
        """Advance the existing sequences. If an old table `is_kept`, none may go back."""
        sequences = [each for each in self._waiting if each.table.sequence is not None]
        found = read_tables(self._pd, (each.new_name for each in sequences)) if sequences else {}
        for each in sequences:
            name = quoted(*each.new_name)
            if (live := found.get(each.new_name)) is None:
                self.problems.append(f"sequence {each.display_name} was dropped during the restore")
                continue
            for statement in carry_over.sequence_statements(
                name, live, each.table, is_kept=is_kept
            ):
                self._sql.rows(statement)
            note = "the existing sequence stays, and repeats none of the backup's values"
            options = carry_over.sequence_options(each.table)
            if is_kept and options != carry_over.sequence_options(live):
                note = f"the existing sequence keeps its options; the backup has {private(options)}"
            self._tables.notes[each.new_name].append(note)

    def _move_children(self) -> None:
        """Make the foreign keys of live tables refer to the new parents."""
        live, own = LiveTables(self._pd), {folded(name): name for name in self._names}
        former = {folded(each.name): each.former for each in self._old_tables(live)}
        keys = [each for each in live.references if not is_set_aside(each.child)]
        begun = [(e, own.get(folded(e.parent))) for e in keys if is_stand_in(e.key)]
        changed: set[TableName] = set()
        for key, parent in (*begun, *((e, former.get(folded(e.parent))) for e in keys)):
            if parent is None:
                continue
            if key.child in changed:  # That may have been the move of this very key.
                live, changed = LiveTables(self._pd), set()
            child = live.definition(key.child)
            if key.key in child.foreign_keys:
                if is_stand_in(key.key):
                    changed.add(key.child)
                self._moved[key.child] = None
                self._move(key, list(moving_statements(key.child, child, key.key, parent)))

    def _move(self, key: Reference, statements: list[str]) -> None:
        why = "tidb_enable_foreign_key is not ON"
        try:
            while statements and enforces_foreign_keys(self._sql):
                with sql_phase(f"TiDB is changing a foreign key of {shown_name(key.child)}"):
                    self._sql.rows(statements[0])
                del statements[0]
        except StatementRejectedError as e:
            why = str(e)
        if statements:
            when = (
                f"table {shown_name(key.child)}: cannot move its {key.describe()} to the new "
                f"table: {why}. When that is fixed, run:"
            )
            self.problems.append(f"{when} {private('; '.join(statements))}")
            self._repairs.append(LeftSql(Phase.REPAIR, tuple(statements), when, is_deferred=True))

    def _retire(self, *, is_last: bool) -> None:
        """Drop the old tables, or detach those that stay.

        This run's wait until it `is_last`, and so do those that are the only record of a key.
        """
        live, self._kept = LiveTables(self._pd), []
        used = {folded(each.parent) for each in live.references if not is_set_aside(each.child)}
        for old in self._old_tables(live):
            is_own = old.named_id == self._records[old.former].old_id
            if not is_last and (is_own or old.former in self._tables.pending_keys):
                continue
            if old.is_kept or old.id != old.named_id or folded(old.name) in used:
                self._kept.append(old)
                self._detach(old.name, live.definition(old.name))
            else:
                self._sql.rows(f"DROP TABLE IF EXISTS {quoted(*old.name)}")

    def _detach(self, name: TableName, table: Table) -> None:
        """Keep a kept table's rows from changing, and from blocking the application's deletes."""
        for key in _keys_to_live(table):
            self._sql.rows(drop_foreign_key(name, key.name))
        if table.ttl is not None and table.ttl.enable:
            self._sql.rows(set_ttl(quoted(*name), is_on=False))

    def _finish(self) -> None:
        """Drop or keep the old tables, and take over the names of their CHECK constraints."""
        tables = self._tables
        with sql_phase("TiDB is removing the old tables"):
            self._retire(is_last=True)
        drop = tuple(filter(None, [_drop_statement([each.name for each in self._kept])]))
        when = "When you no longer need the rows of the replaced tables, run:"
        tables.left_sql += *self._repairs, LeftSql(Phase.CLEANUP, drop, when, is_deferred=True)
        # The old tables have given out IDs until the swap.
        own = (e for e in self._kept if e.named_id == self._records[e.former].old_id)
        self._continue_ids({each.name: each.former for each in own})
        checked = {
            each.new_name: each.table
            for each in tables.remaining
            if each.table.constraints and each.new_name in tables.published
            if self._records[each.new_name].old_id
        }
        with sql_phase("TiDB is renaming CHECK constraints, for which it reads their tables"):
            for name, found in read_tables(self._pd, checked).items() if checked else ():
                again = carry_over.add_checks_again(self._sql, quoted(*name), checked[name], found)
                tables.notes[name] += again
            for name, found in read_tables(self._pd, checked).items() if checked else ():
                carry_over.drop_spare_checks(self._sql, quoted(*name), checked[name], found)

    def _staying(self) -> Iterator[TableName]:
        """Yield the cluster's tables that the restore would select, if the backup had them."""
        chosen, wanted = self._tables.chosen, self._request.into.what.tables
        known = {folded(name) for each in chosen for name in (each.old_name, each.new_name)}
        known |= {folded(name) for name, _ in self._live.unfinished(self._names)}
        known |= {folded(each.name) for each in self._old_tables(self._live)}
        renamed = self._request.renames.databases
        sources = {new.lower(): old for old, new in renamed.items()}
        for (database, table), info in sorted(self._live.infos.items()):
            is_target = database in sources or database not in renamed
            is_wanted = wanted is None or wanted.takes(sources.get(database, database), table)
            if is_target and is_wanted and (database, table) not in known:
                yield name_of(info)

    def result(self, failed: Collection[TableName]) -> Replacement:
        """Return what has been replaced, or what would be."""
        kept, moved = [each.name for each in self._kept], list(self._moved)
        own = {e.former: e.name for e in self._kept if e.id == self._records[e.former].old_id}
        if self._job.is_dry_run:
            waiting = (each.new_name for each in self._waiting if each.has_rows)
            own = {name: self._aside(name) for name in waiting if self.why_kept}
            kept = [*(e.name for e in self._old_tables(self._live) if e.is_kept), *own.values()]
            moved = [each.child for each in self.live_children()]
        return Replacement(
            {
                each.display_name: shown_name(own[each.new_name]) if each.new_name in own else ""
                for each in self._tables.remaining
                if self._records[each.new_name].old_id and each.new_name not in failed
                if each.table.sequence is None
            },
            self.why_kept,
            _drop_statement(kept),
            tuple(map(shown_name, dict.fromkeys(moved))),
            tuple(map(shown_name, self._staying())),
        )


def _drop_statement(names: Sequence[TableName]) -> str:
    """Return one statement for all tables, which the foreign keys among them do not stop."""
    return private(f"DROP TABLE {', '.join(quoted(*name) for name in names)}") if names else ""


def _keys_to_live(table: Table) -> list[ForeignKey]:
    return [e for e in table.foreign_keys if not is_set_aside((e.database.text, e.table.text))]


def _differs(view: Table, other: Table) -> bool:
    return create_statement(view, "") != create_statement(other, "")


def _has_row_key(table: Table) -> bool:
    """Return whether TiCDC can tell a table's rows apart, without which it skips the table."""
    required = {
        each.name.folded
        for each in table.columns
        if each.has(NOT_NULL) and (each.generated_stored or not each.generated_expr_string)
    }
    unique = (index for index in table.indexes if index.is_unique)
    return bool(table.primary_columns) or any(
        {each.name.folded for each in index.columns} <= required for index in unique
    )
