"""Replaces the cluster's tables with the restored ones (`restore --tidb --replace`).

1. plan      find the old tables, and refuse a swap that would break a foreign key or a changefeed
2. clean up  drop what dead runs have left of these tables, and finish or undo their swaps
3. swap      after the checks, add the foreign keys among the new tables, wait for transactions,
             rename old and new, and drop the keys by which the old tables refer to the new ones
4. finish    drop the old tables that an earlier --replace has put there, and keep the others

A view is replaced with CREATE OR REPLACE. A sequence stays, and is advanced. The foreign keys of
live tables name their parent, so they refer to the new one from the moment of the swap.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from itertools import product

from bkctl.clients.sql import StatementRejectedError
from bkctl.errors import UsageError
from bkctl.restore.cluster.checks.subscribers import Changefeed
from bkctl.restore.left_sql import LeftSql, Phase
from bkctl.restore.tidb.model import Replacement
from bkctl.restore.tidb.objects.create_tables import STAMPS, folded, read_tables
from bkctl.restore.tidb.objects.privileges import FOR_TABLES, check_grants
from bkctl.restore.tidb.objects.publish_tables import (
    DENIED,
    batches,
    enforces_foreign_keys,
    has_key,
)
from bkctl.restore.tidb.objects.references import (
    Reference,
    former_keys,
    plan_own_keys,
    references_of,
)
from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.progress import json_digest
from bkctl.restore.tidb.replacing import carry_over
from bkctl.restore.tidb.replacing.cached_tables import cache_again, read_uncached, remove_mark
from bkctl.restore.tidb.replacing.obstacles import follows_move, has_row_key, obstacle_to_key
from bkctl.restore.tidb.replacing.old_tables import (
    LiveTables,
    OldTable,
    database_aside,
    name_of,
    read_replacements,
)
from bkctl.restore.tidb.replacing.open_transactions import without_transactions
from bkctl.restore.tidb.replacing.run_lease import is_alive, showing_life
from bkctl.restore.tidb.replacing.swap_order import connected, swap_statement
from bkctl.restore.tidb.session import sql_phase
from bkctl.restore.tidb.settings.ttl import set_ttl
from bkctl.restore.tidb.steps.job import Job
from bkctl.restore.tidb.steps.publisher import Publisher
from bkctl.tidb.rewrite.rename_rules import TableName, renaming, shown_name
from bkctl.tidb.schema.ddl import add_foreign_key, create_statement, quoted
from bkctl.tidb.schema.ingest_record import TEMPORARY_SUFFIX
from bkctl.tidb.schema.table_info import ForeignKey, Table
from bkctl.user_data import private
from bkctl.verdict.decision import is_doubt
from bkctl.verdict.notice import routine

# TiDB stores the definitions of a statement's tables in one entry, of at most 6 MiB by default.
_MOST_CONNECTED_BYTES = 5 << 20


class Replacer(Publisher):
    """Swaps the restored tables with the cluster's tables of the same names.

    `why_kept` is the reason to keep all old tables, or "". `problems` are left to the user.
    """

    counts_orphans_last = True

    def __init__(self, job: Job) -> None:
        """Find the old tables."""
        super().__init__(job)
        tables = self._tables = job.tables
        self._request, self._pd, self._sql = job.request, job.pd, job.sql
        self._records, self._names = job.records, list(job.records)
        self.problems: list[str] = []
        self._kept: list[OldTable] = []
        self._live = live = LiveTables(job.pd)
        self._replacements, self._uncached = read_replacements(job.pd), read_uncached(job.pd)
        for each in tables.unpublished:
            name = each.new_name
            is_own = tables.has(each) and tables.temporary_name(each) == name
            if folded(name) in live.infos and not is_own:
                tables.replaced[name] = live.definition(name)
        copies = {each.new_name for each in tables.remaining if each.is_copy}
        for old in live.old_tables(self._names):
            if old.former in copies and (keys := _keys_to_live(live, old.name)):
                tables.pending_keys.setdefault(old.former, []).extend(keys)
            if old.former in tables.published and self._is_own(old):
                tables.replaced[old.former] = live.definition(old.name)
        self.why_kept = self._why_live()
        self.refreshed_cluster = 0 if self.why_kept else job.pd.cluster_id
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
        return ""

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

    @property
    def _fates(self) -> tuple[bool, ...]:
        """The values that `is_kept` can still have for an old table."""
        return (True,) if self.why_kept else (False, True)

    def _is_own(self, old: OldTable) -> bool:
        return old.id == self._records[old.former].old_id

    def _is_live(self, name: TableName) -> bool:
        """Return whether the table that this run replaces may be an application's original."""
        return not self.refreshed_cluster or self._records[name].old_id not in self._replacements

    def _old_ids(self) -> dict[TableName, int]:
        """Return the IDs of the tables with rows that this run replaces, or has replaced."""
        names = (each.new_name for each in self._tables.chosen if each.has_rows)
        return {name: own for name in names if (own := self._records[name].old_id)}

    def _asides(self, *, is_kept: bool | None = None) -> dict[TableName, TableName]:
        """Return the names that the old tables get, or would get if it `is_kept` or not."""
        ids = self._old_ids()
        highest = {name[0].lower(): ids[name] for name in sorted(ids, key=ids.__getitem__)}

        def database(name: TableName) -> str:
            stays = bool(self.why_kept) or self._is_live(name) if is_kept is None else is_kept
            return database_aside(name[0], highest[name[0].lower()], is_kept=stays)

        return {name: (database(name), name[1]) for name in ids}

    def _refusal(self, each: ChosenTable, why: str, more: Sequence[ChosenTable] = ()) -> UsageError:
        """Return the refusal of a table, with the advice to copy it and `more` tables."""
        blocked = dict.fromkeys(one.old_name for one in (each, *more))
        others = [one.old_name for one in self._tables.chosen if one.old_name not in blocked]
        taken = {*self._live.infos, *map(folded, self._names)}
        taken |= {(database, "") for database in self._live.databases}
        copy = renaming(blocked, "restored", taken, self._request.renames, others)
        return UsageError(f"cannot replace {each.display_name}: {why}").advising(copy)

    def check(self) -> None:
        """Raise UsageError if a swap would fail, or would cost a live table its foreign key."""
        tables, live = self._tables, self._live
        self._keep_if_in_doubt()
        for each in self._waiting:
            old, notes = tables.replaced[each.new_name], tables.notes[each.new_name]
            if old.kind != each.table.kind:
                why = f"it is a {old.kind} here, and a {each.table.kind} in the backup"
                raise self._refusal(each, f"{why}. Rename it first")
            if loader := live.infos[folded(each.new_name)].loader:
                raise self._refusal(each, f"{loader} is loading it. Wait until that has ended")
            self._records[each.new_name].old_id = old.id
            original = each.original or each.table
            was_cached = bool(old.cache_table_status) or old.id in self._uncached
            loses_cache = was_cached and not each.is_cached
            notes += carry_over.describe_lost_settings(old, original, loses_cache=loses_cache)
            if old.sequence is not None:
                tables.published[each.new_name] = old
        for each, why in self._obstacles():
            raise self._refusal(each, why)
        databases = {database for database, _ in self._old_ids()}
        asides = [database_aside(e, "%", is_kept=kept) for e in databases for kept in self._fates]
        others = [(privilege, (each, "")) for each in asides for privilege in FOR_TABLES]
        others += (("ALTER", each.child) for each in self._live_children())
        check_grants(self._sql, tables, lambda message: None, others)

    def _live_children(self) -> list[Reference]:
        """Return the enforced foreign keys by which other tables refer to replaced ones."""
        live, old = self._live, set(map(folded, self._old_ids()))
        own = {folded(each.new_name) for each in self._tables.remaining}
        unfinished = {name for name, _ in live.unfinished(self._names)}
        return [
            each
            for each in live.references
            if each.key.is_enforced and folded(each.parent) in old and folded(each.child) not in own
            if not (each.child in unfinished or live.is_set_aside(each.child))
        ]

    def _obstacles(self) -> Iterator[tuple[ChosenTable, str]]:
        """Yield the tables that the present schemas keep from a swap, and why."""
        live, tables = self._live, self._tables
        waiting = {folded(e.new_name): e for e in tables.with_rows if e.new_name in tables.replaced}
        for key in (each for each in self._live_children() if folded(each.parent) in waiting):
            each = waiting[folded(key.parent)]
            if why := obstacle_to_key(live.definition(key.child), key.key, each.table):
                what = f"{shown_name(key.child)} would lose its {key.describe()}"
                yield each, f"{what}, because {why}. Change or drop that key first"
        asides = self._asides()
        for each in waiting.values():
            aside, old_id = asides[each.new_name], self._records[each.new_name].old_id
            found = live.databases.get(aside[0].lower())
            if found and (folded(aside) in live.infos or found.id < old_id):
                why = f"it would become {shown_name(aside)}, but that database is in use"
                yield each, f"{why}. Move its tables elsewhere, and drop it"

    def _groups(self, tables: Sequence[ChosenTable]) -> list[list[ChosenTable]]:
        """Divide the tables with temporary names into groups that old or new keys connect."""
        own = (e for e in plan_own_keys(self._tables, will_enforce=False) if not e.left_out)
        renamed = [each for each in tables if each.new_name not in self._tables.in_place]
        return connected(renamed, [*(each.reference for each in own), *self._live.references])

    def _feed_obstacles(self, feeds: Sequence[Changefeed]) -> Iterator[tuple[ChosenTable, str]]:
        """Yield the tables whose swap would stop a changefeed or get lost in it, and why."""
        tables, asides = self._tables, [self._asides(is_kept=each) for each in self._fates]
        for group in self._groups(tables.with_rows) if feeds else ():
            old = [tables.replaced[e.new_name] for e in group if e.new_name in tables.replaced]
            is_mixed = len({*map(has_row_key, (*old, *(e.table for e in group)))}) > 1
            for each, feed in product((e for e in group if e.new_name in tables.replaced), feeds):
                name, temporary = each.new_name, tables.temporary_name(each)
                rules = [
                    f"{database_aside(name[0], '*', is_kept=is_kept)}.*"
                    for is_kept, aside in zip(self._fates, asides, strict=True)
                    if not follows_move(feed, name, aside[name])
                ]
                if not feed.follows_rename(temporary, name):
                    rules.insert(0, TEMPORARY_SUFFIX.sub("_restoring_*", ".".join(temporary)))
                if is_mixed and any(feed.takes(one.new_name) for one in group):
                    why = "a RENAME TABLE of tables with and without a unique key"
                    yield each, f"{feed.label} would stop at {why}"
                elif rules:
                    remedy = (
                        f". Make its rules treat {private(' and '.join(rules))} like this table"
                    )
                    why = f"{feed.label} would not follow the RENAME TABLE"
                    yield each, why + remedy * feed.is_mirror

    def claim(self, feeds: Sequence[Changefeed], stack: ExitStack) -> None:
        """Raise UsageError if a changefeed cannot replicate a swap, or another run is at work."""
        if found := [*self._feed_obstacles(feeds)]:
            raise self._refusal(*found[0], [each for each, _ in found])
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
        """Drop the temporary tables of dead runs, and finish or undo their swaps."""
        tell = self._job.warn
        if abandoned := self._abandoned():
            tell(routine(f"dropping {len(abandoned):,} temporary tables of an unfinished restore"))
        for name in abandoned:
            self._sql.rows(f"DROP TABLE IF EXISTS {quoted(*name)}")
        if old := [*self._live.old_tables(self._names)]:
            self._sql.wait_for_jobs(
                {folded(e) for one in old for e in (one.name, one.former)}, tell
            )
            self._retire(is_last=False)
        for name in (each.new_name for each in self._waiting):
            if (own := self._records[name].old_id) in self._uncached:
                cache_again(self._job, name, own)

    def hold_back(self, feeds: Sequence[Changefeed], problems: dict[TableName, str]) -> None:
        """Add the tables that an obstacle or a failed table keeps from the swap to `problems`."""
        self._live = LiveTables(self._pd)
        for each, why in (*self._obstacles(), *self._feed_obstacles(feeds)):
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
                if old.view and _differs(old, each.table):
                    statement = private(create_statement(old, quoted(*name)))
                    tables.notes[name].append(f"the view that it replaces was: {statement}")
                    record.keep_notes(tables.notes[name])

    def _swap(self, checked: Sequence[ChosenTable], *, is_replicated: bool) -> None:
        """Give the `checked` tables their final names, and the old tables other names."""
        tables, sql = self._tables, self._sql
        groups = self._groups(checked)
        self._connect([each for group in groups for each in group])
        old = (e for e in checked if e.new_name in tables.replaced and self._is_live(e.new_name))
        self._continue_ids({each.new_name: tables.temporary_name(each) for each in old})
        is_live = not (ids := self._old_ids()) or any(map(self._is_live, ids))
        is_partial = len(checked) < len(tables.with_rows)
        self._advance_sequences(is_kept=bool(self.why_kept) or is_live or is_partial)
        live, asides = LiveTables(self._pd), self._asides()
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
            moves = {e.new_name: asides[e.new_name] for e in own if e.new_name in tables.replaced}
            for database in dict.fromkeys(database for database, _ in moves.values()):
                sql.rows(f"CREATE DATABASE IF NOT EXISTS {quoted(database)}")
            replaced = {name: tables.replaced[name] for name in moves}
            with (
                without_transactions(self._job, replaced),
                sql_phase("TiDB is swapping the tables"),
            ):
                new = ((tables.temporary_name(each), each.new_name) for each in own)
                sql.rows(swap_statement(moves.items(), new, parents))
                for each in (each for each in own if each.new_name in moves):
                    keys = live.definition(each.new_name).foreign_keys
                    successor = live.definition(tables.temporary_name(each))
                    self._drop_keys(moves[each.new_name], keys, self._awaited(each, successor))
        tables.published |= read_tables(self._pd, (each.new_name for each in checked))

    def _awaited(self, each: ChosenTable, successor: Table) -> list[ForeignKey]:
        """Return an old table's keys that decide which further keys its `successor` gets."""
        lacking = (key for key in each.foreign_keys if not has_key(successor, key))
        return [own for key in lacking for own in former_keys(self._tables, each, key)]

    def _drop_keys(
        self, name: TableName, keys: Iterable[ForeignKey], spared: Collection[ForeignKey] = ()
    ) -> None:
        """Keep an old table's `keys` from blocking the application's deletes, or following them."""
        for key in (each for each in keys if each not in spared):
            self._sql.rows(f"ALTER TABLE {quoted(*name)} DROP FOREIGN KEY {quoted(key.name.text)}")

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
        """Keep new tables from giving out the IDs that an application's old tables have used."""
        found = read_tables(self._pd, (*successors, *successors.values())) if successors else {}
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

    def _retire(self, *, is_last: bool) -> None:
        """Drop the old tables, or detach those that stay.

        This run's wait until it `is_last`, and so do those that are the only record of a key.
        """
        live, self._kept, sql = LiveTables(self._pd), [], self._sql
        chosen = {each.new_name: each for each in self._tables.chosen}
        used = {folded(e.parent) for e in live.references if not live.is_set_aside(e.child)}
        uncached = read_uncached(self._pd)
        for old in live.old_tables(self._names):
            if old.id in uncached:
                remove_mark(self._job, old.id)
            name, keys = quoted(*old.name), _keys_to_live(live, old.name)
            if not is_last and (self._is_own(old) or old.former in self._tables.pending_keys):
                awaited = self._awaited(chosen[old.former], live.definition(old.former))
                self._drop_keys(old.name, keys, awaited)
            elif old.is_kept or old.id not in self._replacements or folded(old.name) in used:
                self._kept.append(old)
                self._drop_keys(old.name, keys)
                if (ttl := live.definition(old.name).ttl) and ttl.enable:
                    sql.rows(set_ttl(name, is_on=False))
            else:
                sql.rows(f"DROP TABLE IF EXISTS {name}")

    def _report_stray_keys(self) -> None:
        """Report live tables that refer to a kept one, as after a kill of 0.25.0 in a swap."""
        former = {folded(each.name): each.former for each in self._kept}
        for each in self._live.references:
            if folded(each.parent) in former and not self._live.is_set_aside(each.child):
                child, parent = quoted(*each.child), quoted(*former[folded(each.parent)])
                statements = (
                    f"ALTER TABLE {child} DROP FOREIGN KEY {quoted(each.key.name.text)}",
                    add_foreign_key(each.key, child, parent),
                )
                what = f"table {shown_name(each.child)} has a {each.describe()}"
                when = f"{what}, which was replaced. To refer to the new table, run:"
                self.problems.append(f"{when} {private('; '.join(statements))}")
                self._tables.left_sql.append(LeftSql(Phase.REPAIR, statements, when, True))

    def _finish(self) -> None:
        """Drop or keep the old tables, and take over the names of their CHECK constraints."""
        tables = self._tables
        # An older transaction still checks a live child's rows against the old parent.
        self._live = live = LiveTables(self._pd)
        children = {each.child: live.definition(each.child) for each in self._live_children()}
        with (
            without_transactions(
                self._job, {n: e for n, e in children.items() if not e.cache_table_status}
            ),
            sql_phase("TiDB is removing the old tables"),
        ):
            self._retire(is_last=True)
            self._live = LiveTables(self._pd)
            tables.drop_if_empty([*self._live.spent_databases(self._names)])
        self._report_stray_keys()
        drop = self._drop_statements([each.name for each in self._kept])
        when = "When you no longer need the rows of the replaced tables, run:"
        tables.left_sql.append(LeftSql(Phase.CLEANUP, drop, when, is_deferred=True))
        # The old tables have given out IDs until the swap.
        own = (each for each in self._kept if self._is_own(each) and self._is_live(each.former))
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
        known |= {folded(each.name) for each in self._live.old_tables(self._names)}
        renamed = self._request.renames.databases
        sources = {new.lower(): old for old, new in renamed.items()}
        for (database, table), info in sorted(self._live.infos.items()):
            is_target = database in sources or database not in renamed
            is_wanted = wanted is None or wanted.takes(sources.get(database, database), table)
            if is_target and is_wanted and (database, table) not in known:
                yield name_of(info)

    def result(self, failed: Collection[TableName]) -> Replacement:
        """Return what has been replaced, or what would be."""
        kept = [each.name for each in self._kept]
        own = {each.former: each.name for each in self._kept if self._is_own(each)}
        if self._job.is_dry_run:
            asides, waiting = self._asides(), (e.new_name for e in self._waiting if e.has_rows)
            own = {name: asides[name] for name in waiting if self.why_kept or self._is_live(name)}
            earlier = (each.name for each in self._live.old_tables(self._names) if each.is_kept)
            kept = [*earlier, *own.values()]
        is_foreign = any(map(self._is_live, own))
        return Replacement(
            {
                each.display_name: shown_name(own[each.new_name]) if each.new_name in own else ""
                for each in self._tables.remaining
                if self._records[each.new_name].old_id and each.new_name not in failed
                if each.table.sequence is None
            },
            self.why_kept or "no earlier --replace has put them there" * is_foreign,
            private("; ".join(drop)) if (drop := self._drop_statements(kept)) else "",
            tuple(
                dict.fromkeys(
                    shown_name(e.child) for e in self._live_children() if e.parent not in failed
                )
            ),
            tuple(map(shown_name, self._staying())),
        )

    def _drop_statements(self, names: Sequence[TableName]) -> tuple[str, ...]:
        """Return the statements that drop tables, with the databases that have no others."""
        used = {database for database, _ in self._live.infos.keys() - set(map(folded, names))}
        whole = sorted({database for database, _ in names if database.lower() not in used})
        # In one statement, the foreign keys among the tables do not stop it.
        others = ", ".join(quoted(*name) for name in names if name[0].lower() in used)
        drops = [f"DROP DATABASE {quoted(each)}" for each in whole]
        return tuple(drops + [f"DROP TABLE {others}"] * bool(others))


def _keys_to_live(live: LiveTables, name: TableName) -> list[ForeignKey]:
    found = references_of(live.infos[folded(name)])
    return [each.key for each in found if not live.is_set_aside(each.parent)]


def _differs(view: Table, other: Table) -> bool:
    return create_statement(view, "") != create_statement(other, "")
