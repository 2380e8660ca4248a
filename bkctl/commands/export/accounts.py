"""`bkctl export --accounts`: writes TiDB's accounts as SQL."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import typer
from msgspec.structs import replace

from bkctl.codec.tso import format_ts
from bkctl.commands.export.options import ExportFormat
from bkctl.commands.framework.config_file import is_typed
from bkctl.commands.framework.declare import notify
from bkctl.commands.framework.unused_options import warn_of_unused
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.cross_check import print_cross_check
from bkctl.commands.runtime.verdict import current_verdict
from bkctl.errors import CancelledError, UsageError
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count
from bkctl.ui.terminal.output import Page, print_json
from bkctl.user_data import private
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice
from bkctl.verdict.outcome import OK, PARTIAL, PLANNED

if TYPE_CHECKING:
    from bkctl.commands.export.options import ExportOptions
    from bkctl.commands.runtime.signals import Stop
    from bkctl.export.model.request import ExportRequest
    from bkctl.export.output.destination import Destination
    from bkctl.export.sources.source import Contents
    from bkctl.source.workers import Executor
    from bkctl.tidb.accounts.selection import Selection

_MAX_SHOWN = 50


def only_accounts(ctx: typer.Context, options: ExportOptions) -> ExportOptions:
    """Return the options without those for tables, or raise UsageError if they select any."""
    for each in ctx.command.params:
        if each.name in ("tables", "partition", "before_drop") and is_typed(ctx, each.name):
            raise UsageError(
                f"--accounts exports no tables, so it cannot be used with {each.opts[0]}; export "
                "the tables to another --to"
            )
    unused = ["file_size", "compression", "time_zone", "key_format", "keep_ttl"]
    unused += ["format"] * (options.files.format is not ExportFormat.SQL)
    warn_of_unused(ctx, "with --accounts, which writes one SQL file", *unused)
    files = type(options.files)(to=options.files.to, format=ExportFormat.SQL)
    return replace(options, tables=None, partition=None, files=files)


def export_accounts(
    options: ExportOptions,
    request: ExportRequest,
    contents: Contents,
    destination: Destination,
    executor: Executor,
    stop: Stop,
) -> None:
    """Write the selected accounts, and print a summary. The verdict has the exit code."""
    from bkctl.export.loading.account_files import account_files
    from bkctl.export.run import write_texts
    from bkctl.export.sources.account_rows import read_accounts
    from bkctl.process.events import Listener
    from bkctl.source.model.context import RunContext
    from bkctl.tidb.accounts.patterns import AccountPatterns

    started_at, verdict = time.time(), current_verdict()
    destination.is_started(resumes=request.resume)
    context = RunContext(executor, Listener(), stop.is_asked, log.tell_once)
    patterns, skips = AccountPatterns.parse(request.accounts), request.skips_damaged
    try:
        selection = read_accounts(contents, patterns, context, verdict, skips_damaged=skips)
    except CancelledError:
        raise CancelledError(stop.signum, "no account was exported") from None
    verdict.admit(_missing_groups(selection))
    if contents.minority and not contents.backups:  # The gate has warned of a backup.
        verdict.admit([Notice(Kind.STORES_WITHOUT_QUORUM)])
    texts = account_files(selection, is_partial=verdict.exit_code() == PARTIAL)
    if not options.dry_run:
        write_texts(request, contents, destination, texts, started_at, notify)
    names, end_ts = [private(e.name) for e in selection.accounts], contents.source.scope.end_ts
    size = sum(len(each.encode()) for each in texts.values())
    fields = {
        "to": str(request.to),
        "end_ts": end_ts,
        "format": "sql",
        "backups": list(contents.backups),
        "size": size,
        "accounts": [{"name": each} for each in names],
        "resource_groups": [private(each.name.text) for each in selection.groups],
        "minority": list(contents.minority),
        "seconds": round(time.time() - started_at, 3),
    }
    document = tasks.finish(fields, PLANNED if options.dry_run else OK)
    tasks.record_result(document, files=len(texts), size=size)
    if options.output.json:
        print_json(document)
        return
    page = Page.of_stdout()
    for name in names[:_MAX_SHOWN]:
        page.line(name)
    if len(names) > _MAX_SHOWN:
        page.line(f"and {len(names) - _MAX_SHOWN:,} more (see --json)")
    outcome = format_count(len(names), "account") + " would be exported (dry run)" * options.dry_run
    as_of = format_ts(end_ts) if end_ts else "the backup"
    page.line(f"{page.bold(str(request.to))}: {outcome}, as of {as_of}")
    print_cross_check(page, "log: ")


def _missing_groups(selection: Selection) -> list[Notice]:
    from bkctl.tidb.accounts.model import inexact

    known = {"", *(each.name.folded for each in selection.groups)}
    problem = "the source lacks its definition, as br's backups do; create it before the load"
    return [
        inexact(f"resource group {private(name)}", problem)
        for name in sorted({each.resource_group for each in selection.accounts} - known)
    ]
