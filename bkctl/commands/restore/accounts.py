"""`bkctl restore --tidb --accounts`: restores TiDB's accounts, alone or after the tables."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

import typer
from msgspec import Struct

from bkctl.codec.tso import format_ts
from bkctl.commands.framework.config_file import is_typed
from bkctl.commands.framework.unused_options import warn_of_unused
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.advice import advice_of, advised_command
from bkctl.commands.runtime.cross_check import print_cross_check
from bkctl.commands.runtime.verdict import current_verdict
from bkctl.errors import Advice, UsageError
from bkctl.process import interrupts
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.output import Page, print_json
from bkctl.user_data import private
from bkctl.verdict.outcome import OK, PLANNED

if TYPE_CHECKING:
    from bkctl.clients.sql import SqlServer
    from bkctl.commands.restore.options import RestoreOptions
    from bkctl.keys import KeySet
    from bkctl.repository.read.chain_reader import BackupChoice
    from bkctl.restore.plan import RestoreRequest
    from bkctl.restore.tidb.accounts import AccountsRequest, RestoredAccount
    from bkctl.tidb.schema.meta_reader import TableInfo

type _Selector = Callable[[Sequence[TableInfo]], KeySet]

_MAX_SHOWN = 50
_OF_TABLES = "partition", "before_drop", "start_key", "end_key", "into_nonempty", "to", "keyspace"
WITHOUT_TABLES: Mapping[str, object] = dict.fromkeys(
    ("tables", "partition", "before_drop", "resume", "checkpoint_storage", "topology")
)
"""The values of an `Advice` that leave only the accounts of a command."""


def check_account_options(ctx: typer.Context, options: RestoreOptions) -> None:
    """Raise UsageError for options that do not fit --accounts."""
    from bkctl.tidb.accounts.patterns import AccountPatterns

    AccountPatterns.parse(options.accounts or ())
    if options.tidb.tidb is None:
        raise UsageError(
            "--accounts restores through TiDB; specify --tidb, or use bkctl export --accounts"
        )
    if options.tables and not is_typed(ctx, "tables"):
        raise UsageError(
            "with --accounts, only a --filter on the command line restores tables, but one is "
            "configured; type it, or add --ignore-setting filter to restore only accounts"
        )
    for each in () if options.tables else ctx.command.params:
        if each.name in _OF_TABLES and is_typed(ctx, each.name):
            raise UsageError(
                f"{each.opts[0]} does not apply to --accounts, which restores no tables without "
                "--filter; remove it, or add --filter"
            )
    if not options.tables:
        warn_of_unused(ctx, "in a restore of only accounts", "topology", "checkpoint_storage")


def without_system_tables(rules: list[str]) -> list[str] | None:
    """Return --filter so that `*.*` selects what a restore without any filter does."""
    from bkctl.restore.tidb.objects.select_tables import ALL_BUT_SYSTEM

    if rules == ["*.*"]:
        return None
    return [each for rule in rules for each in (ALL_BUT_SYSTEM if rule == "*.*" else [rule])]


def with_account_keys(select: _Selector | None) -> _Selector:
    """Return a function that selects the keys of the privilege tables, and those of `select`."""
    from bkctl.export.sources.account_rows import ACCOUNT_TABLES, needing_accounts
    from bkctl.pitr.replay.backup import select_keys
    from bkctl.tidb.table_filter import TableFilter

    def select_both(tables: Sequence[TableInfo]) -> KeySet:
        with needing_accounts():
            keys = select_keys(TableFilter.parse(ACCOUNT_TABLES))(tables)
        return keys if select is None else keys | select(tables)

    return select_both


@contextmanager
def advising_only_accounts(options: RestoreOptions, backup: BackupChoice) -> Iterator[None]:
    """Add the command for the accounts to the refusals that follow a failure in their step.

    The tables then exist, and their checkpoint is gone.
    """
    try:
        yield
    except UsageError as e:
        advice = advice_of(e)
        are_tables_there = options.cluster.resume or any("replace" in a.values for a in advice)
        if options.accounts and are_tables_there:
            moment = {"name": backup.name, "at": backup.at} if options.before_drop else {}
            own = Advice("If only the accounts are left to do", {**WITHOUT_TABLES, **moment})
            e.advice = own, *advice
        raise


class BackedUpAccounts(Struct, frozen=True):
    """The accounts that a restore has read from `backups`, as of `end_ts`."""

    options: RestoreOptions
    request: AccountsRequest
    backups: tuple[str, ...]
    end_ts: int

    @classmethod
    def read(
        cls, options: RestoreOptions, what: RestoreRequest, server: SqlServer
    ) -> BackedUpAccounts:
        """Read the accounts of the backup, and check the server. Nothing is changed."""
        from bkctl.export.model.request import ExportRequest
        from bkctl.export.sources import account_rows
        from bkctl.export.sources.from_chain import chain_contents
        from bkctl.process.events import Listener
        from bkctl.process.workers.pool import started_pool
        from bkctl.restore.tidb.accounts import AccountsRequest, check_accounts
        from bkctl.source.model.context import RunContext
        from bkctl.source.workers import LocalExecutor, run_range_job
        from bkctl.tidb.accounts.patterns import AccountPatterns
        from bkctl.tidb.rewrite.rename_rules import Renames

        patterns = AccountPatterns.parse(options.accounts or (), is_strict=True)
        renames, skips = Renames.parse(options.tidb.rename or ()), what.skips_damaged
        reading = ExportRequest(
            account_rows.NOWHERE, work_dir=what.fetching.work_dir, skips_damaged=skips
        )
        with (
            started_pool(1, run_range_job, account_rows.__name__) as pool,
            account_rows.needing_accounts(),
            chain_contents(what.backup, account_rows.for_accounts(reading, patterns)) as contents,
        ):
            context = RunContext(LocalExecutor(pool, 1), Listener(), lambda: False, log.tell_once)
            selection = account_rows.read_accounts(
                contents, patterns, context, what.verdict, skips_damaged=skips
            )
        request = AccountsRequest(selection, server, renames, bool(options.tidb.replace))
        check_accounts(request)
        return cls(options, request, contents.backups, contents.source.scope.end_ts)

    def restore_alone(self, ctx: typer.Context) -> None:
        """Restore the accounts, and print the result. The verdict has the exit code."""
        self._warn_of_unused_renames()
        if not self.options.output.json:
            page = Page.of_stdout()
            page.line(f"{page.bold(str(self.request.sql))}: accounts")
            page.line(f"  from    {' → '.join(self.backups)}")
            page.line(f"  as of   {self.end_ts} ({format_ts(self.end_ts)})")
            print_cross_check(page)
        fields = {"backups": list(self.backups), "end_ts": self.end_ts, **self._restore(ctx)}
        document = tasks.finish(fields, PLANNED if self.options.dry_run else OK)
        tasks.record_result(document, name=self.backups[-1])
        if self.options.output.json:
            print_json(document)

    def _warn_of_unused_renames(self) -> None:
        from bkctl.tidb.accounts.renamed_grants import renamed
        from bkctl.tidb.rewrite.rename_rules import Renames

        for rule in self.options.tidb.rename or ():
            own = Renames.parse([rule])
            if all(renamed(each, own) == each for each in self.request.selection.accounts):
                log.warning("account", f"--rename {private(rule)} changes no grant; check the name")

    def restore_after_tables(self, ctx: typer.Context) -> dict[str, object]:
        """Restore the accounts, print their part of the report, and return its JSON fields."""
        try:
            return self._restore(ctx)
        except BaseException:
            if not self.options.dry_run:
                command = self._command(ctx)
                log.warning(
                    "account", f"the tables are done. To finish the accounts, run: {command}"
                )
            raise

    def _command(self, ctx: typer.Context, **changes: object) -> str | None:
        """Return the command that restores only the accounts, as of the same time."""
        values = {**WITHOUT_TABLES, **changes}
        if self.options.before_drop or self.options.log_backup.log_url is not None:
            values |= {"at": self.end_ts, "backup": None, "name": None}
        return advised_command(ctx, Advice("", values))

    def _restore(self, ctx: typer.Context) -> dict[str, object]:
        from bkctl.restore.tidb.accounts import restore_accounts
        from bkctl.tidb.accounts.patterns import pattern_of

        verdict, dry_run = current_verdict(), self.options.dry_run
        outcomes = restore_accounts(self.request, dry_run=dry_run)
        interrupts.settle()
        verdict.admit(notice for each in outcomes for notice in each.notices)
        if kept := [each.name for each in outcomes if each.needs_replace]:
            roles = [pattern_of(e) for e in kept if not self.request.selection.patterns.takes(e)]
            command = self._command(ctx, replace=True, accounts=roles)
            log.info("account", f"To reset what was kept, run: {command}")
        if not self.options.output.json:
            _print(Page.of_stdout(), outcomes, dry_run=dry_run)
        accounts = [
            {"name": private(e.name), "status": e.status.value, "differences": e.differences}
            for e in outcomes
        ]
        return {"accounts": accounts}


def _print(page: Page, outcomes: Sequence[RestoredAccount], *, dry_run: bool) -> None:
    from bkctl.restore.tidb.accounts import Status

    listed = [each for each in outcomes if each.status is not Status.EQUAL]
    for each in listed[:_MAX_SHOWN]:
        differs = f"; differs in {', '.join(each.differences)}" * bool(each.differences)
        page.line(f"  account {private(each.name)}, {each.status}{differs}")
    if len(listed) > _MAX_SHOWN:
        page.line(f"  and {len(listed) - _MAX_SHOWN:,} more (see --json)")
    counts = Counter(each.status for each in outcomes)
    summary = ", ".join(f"{counts[each]:,} {each}" for each in Status if counts[each])
    page.line(f"{format_count(len(outcomes), 'account')}: {summary}{' (dry run)' * dry_run}")
