"""`bkctl undo`: reverts a transaction or a time range through SQL, and keeps later writes."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from bkctl.clients.sql import SqlClient, SqlError
from bkctl.codec.tso import fit_end, format_ts
from bkctl.commands.framework.config_file import is_typed
from bkctl.commands.framework.declare import FromClock, only_if_given, option
from bkctl.commands.history.notes import admit_notes
from bkctl.commands.history.selection import Selection
from bkctl.commands.history.sources import (
    HistorySources,
    open_history,
    reads_stores,
    wait_for_source,
)
from bkctl.commands.history.undo_hold import UndoHold
from bkctl.commands.history.undo_remains import UNCERTAIN, plan_remains
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.selection.table_filter import table_filter
from bkctl.commands.options.tidb_login import TidbLogin
from bkctl.commands.runtime.cross_check import cross_check_fields, log_cross_check
from bkctl.commands.runtime.verdict import current_verdict
from bkctl.errors import Advice, ClusterError, GcPassedError, UsageError
from bkctl.history.sources.omissions import Omissions
from bkctl.ui.progress.periodic import PERIOD_SECONDS
from bkctl.ui.terminal import log
from bkctl.ui.terminal.human import format_count, format_duration
from bkctl.ui.terminal.output import Page
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.history.model import History
    from bkctl.history.undo.analysis.survey import UndoRequest
    from bkctl.history.undo.steps import UndoPlan
    from bkctl.tidb.table_filter import TableFilter

HELP = """\
Reverts the transactions --txn, or all commits after --start-ts and up to --end-ts. Only the columns
that they changed are reset, and only where nobody has written them since. Other rows are conflicts,
which are listed and left alone, with the rows that depend on them. The sources are those of bkctl
changes.

Without --apply, nothing is changed: the SQL is printed for review. With --apply, it runs in small
transactions, and other clients can keep writing. Each statement checks the values that it expects.
After an interruption, repeat the command. --apply needs PD whenever the cluster can show later
writes that the source does not have.

With a PD, a review holds GC back for an hour. If GC has already passed, a review from --db or
--topology prints the rows that remain in the stores as uncertain; --apply never writes those.

\b
Example:
  bkctl undo --txn 463269003264000001 --pd 10.0.0.1:2379 >undo.sql
  bkctl undo --txn 463269003264000001 --pd 10.0.0.1:2379 \\
      --tidb 10.0.0.1:4000 --apply
  bkctl undo --txn 463269003264000001 --storage /backups --log /logs \\
      --pd 10.0.0.1:2379 --tidb 10.0.0.1:4000 --apply

\b
Exit codes: 0 success; 1 failure; 2 invalid option, no such transaction, or the
source does not have the time range; 3 the stores do not have some of the keys;
4 transaction locks; 5 a backup is corrupt; 7 some Regions had no Raft quorum;
8 the undo leaves rows or tables alone, damage remains, or rows are uncertain,
and it lists that; 129/130/143 interrupted.
"""

TiDb = Annotated[
    str | None,
    typer.Option(
        "--tidb",
        metavar="HOST:PORT",
        callback=only_if_given,
        help="TiDB server that has the tables; --apply requires it.",
    ),
]
Apply = Annotated[
    bool, typer.Option("--apply", help="Run the statements instead of printing them.")
]
Overwrite = Annotated[
    bool,
    typer.Option(
        "--overwrite", help="Revert conflicting rows too, which discards the later writes to them."
    ),
]
SameKeys = Annotated[
    bool,
    typer.Option(
        "--same-keys",
        help="State that no row's primary key has changed, so rows are matched by it alone.",
    ),
]
IgnoreLocks = Annotated[
    bool,
    typer.Option(
        "--ignore-locks",
        help="Revert the rows that were only locked later, as by SELECT ... FOR UPDATE or a "
        "statement without effect. Real writes stay.",
    ),
]
AllOrNothing = Annotated[
    bool,
    option(
        "--all-or-nothing",
        help="Revert everything in one transaction, and write nothing if there is any conflict.",
    ),
]
_REVERTS_PARTLY = (
    "the statements revert only a part of the selection, and the rest must be corrected by hand. "
    "If its rows must agree with each other, as in a transfer, add --all-or-nothing"
)
_PARTLY_REVERTED = "only a part of the selection was reverted; correct the listed rest by hand"


def undo(
    *,
    ctx: typer.Context,
    selection: Selection,
    tidb: TiDb = None,
    apply: Apply = False,
    overwrite: Overwrite = False,
    same_keys: SameKeys = False,
    ignore_locks: IgnoreLocks = False,
    all_or_nothing: AllOrNothing = False,
    login: TidbLogin,
    sources: HistorySources,
    output: Output,
) -> None:
    """Run `bkctl undo`: print or apply the SQL that reverts the selected transactions."""
    from bkctl.history.scratch import scratch_database
    from bkctl.history.undo.analysis.survey import UndoRequest
    from bkctl.history.undo.execution.locks import LOCK_SETTINGS
    from bkctl.history.undo.steps import SESSION_SETTINGS, UndoPlan

    selection.checked_start()
    _check_options(ctx, selection, tidb, apply=apply)
    wanted = table_filter(selection.tables, is_strict=True)
    with contextlib.ExitStack() as stack:
        sql = None
        if tidb is not None:
            settings = *SESSION_SETTINGS, LOCK_SETTINGS
            server = login.server(tidb, cluster_has_tls=sources.tls.ca is not None)
            sql = stack.enter_context(SqlClient(server, settings))
        hold, work_dir = UndoHold(selection, stack), sources.access.work_dir
        request = UndoRequest(selection.txns, 0, overwrite, same_keys, ignore_locks)
        fill = partial(_fill_plan, selection, wanted, sql, request, apply=apply)

        def new_plan() -> UndoPlan:
            database = stack.enter_context(scratch_database(work_dir))
            return UndoPlan(database, Omissions(current_verdict()))

        def plan_again() -> UndoPlan:
            _plan_exactly(again := new_plan(), sources, selection, fill, hold)
            return again

        plan, is_uncertain = new_plan(), False
        try:
            title = _plan_exactly(plan, sources, selection, fill, hold)
        except GcPassedError as e:
            if e.safe_point is None or not reads_stores(sources):
                raise
            if apply:
                e.advising(Advice("To review the rows that remain in the stores", {"apply": None}))
                raise
            plan, is_uncertain = new_plan(), True
            title = plan_remains(plan, sources, selection, fill, hold, e.safe_point)
        for table, reason in plan.left_out.items():
            log.warning(
                "left_out", f"table {private(table)}: it is left out, because {private(reason)}"
            )
        if all_or_nothing and not plan.is_exact and not is_uncertain:
            plan.withdraw()
        elif apply and sql is not None:
            try:
                plan = _apply_in_rounds(sql, plan, plan_again, is_atomic=all_or_nothing)
            except (ClusterError, KeyboardInterrupt):
                hold.announce()
                raise
            if plan.is_exact:
                hold.release()
        _report(
            plan,
            title,
            hold,
            output,
            apply=apply,
            all_or_nothing=all_or_nothing,
            is_uncertain=is_uncertain,
        )
        is_incomplete = is_uncertain or not plan.is_exact or bool(plan.remaining)
        current_verdict().finish(is_partial=is_incomplete)


def _report(
    plan: UndoPlan,
    title: str,
    hold: UndoHold,
    output: Output,
    *,
    apply: bool,
    all_or_nothing: bool,
    is_uncertain: bool,
) -> None:
    from bkctl.ui.reports import undo as reports

    for table, damage in plan.remaining:
        log.warning("damage_remains", f"table {private(table)}: {private(damage)}")
    holds = hold.announce()
    if output.json:
        reports.print_undo_json(plan, holds, cross_check_fields(), is_uncertain=is_uncertain)
    elif apply:
        reports.print_result(Page.of_stdout(), plan)
    else:
        title += "".join(f"\nGC is held back until {until}" for _, until in holds)
        reports.print_script(plan, title, is_atomic=all_or_nothing, is_uncertain=is_uncertain)
        for line in reports.summary_lines(plan, is_applied=False):
            log.info("summary", f"uncertain: {line}" if is_uncertain else line)
    log_cross_check()
    if is_uncertain:
        log.warning("uncertain", f"nothing was changed. {UNCERTAIN}")
    elif not plan.counts and plan.is_exact:
        log.info("summary", "no selected row differs between the two times")
    elif all_or_nothing and not plan.is_exact:
        log.warning(
            "note",
            "nothing was changed, because not all rows can be reverted; see the reasons "
            "above, and select fewer rows with --filter or --txn",
        )
    else:
        if plan.size and not plan.is_exact:
            log.warning("note", _PARTLY_REVERTED if apply else _REVERTS_PARTLY)
        if not apply:
            log.info("summary", "nothing was changed; add --apply to run the statements")


def _check_options(
    ctx: typer.Context, selection: Selection, tidb: str | None, *, apply: bool
) -> None:
    for name in ("apply", "overwrite", "same_keys", "ignore_locks"):
        if ctx.params[name] and not is_typed(ctx, name):
            flag = name.replace("_", "-")
            raise UsageError(f"{flag} is accepted only on the command line, as --{flag}")
    if apply and tidb is None:
        raise UsageError("--apply requires --tidb HOST:PORT, the server that runs the statements")
    if not selection.txns and selection.end_ts is None:
        raise UsageError("specify --txn ID, or both --start-ts and --end-ts")
    if apply and any(isinstance(ts, FromClock) for ts in (selection.start_ts, selection.end_ts)):
        raise UsageError(
            "--apply does not accept relative times, because they would select other commits than "
            "in the review, or when the command is repeated; specify TSOs or RFC 3339 times"
        )


def _plan_exactly(
    plan: UndoPlan,
    sources: HistorySources,
    selection: Selection,
    fill: Callable[[UndoPlan, History], str],
    hold: UndoHold,
) -> str:
    """Fill the undo `plan` from a source that still has every version in the time range.

    Return a sentence that says what the plan reverts. `fill` adds the rows, and `hold` keeps GC
    from removing their versions afterwards.
    """
    from bkctl.history.sources.stores import StoreHistory

    start_ts = selection.checked_start()
    wait_for_source(sources, start_ts, selection.end_ts or max(selection.txns))
    with contextlib.ExitStack() as stack:
        # The writes after the selected ones are needed too, but backups do not have them.
        history = stack.enter_context(
            open_history(sources, start_ts, None, selection.tables, plan.omissions)
        )
        selection.check_source(is_net=history.is_net)
        if isinstance(history, StoreHistory):
            history.require_whole(selection.end_ts or 0)
        if history.is_net:
            history = stack.enter_context(
                open_history(sources, start_ts, selection.end_ts, selection.tables, plan.omissions)
            )
        title = fill(plan, history)
        selection.check_found(plan.found_txns, history.end_ts)
        hold.take_over(history)
    return title


def _fill_plan(
    selection: Selection,
    wanted: TableFilter | None,
    sql: SqlClient | None,
    request: UndoRequest,
    plan: UndoPlan,
    history: History,
    *,
    apply: bool,
) -> str:
    """Fill `plan` from the history, and return a sentence that says what it reverts."""
    from bkctl.commands.history.undo_unseen import assume_no_later_writes, require_later_writes
    from bkctl.history.undo.plan import plan_undo
    from bkctl.history.undo.rules.live_table import LiveTables

    end_ts = (
        history.end_ts if selection.end_ts is None else fit_end(selection.end_ts, history.end_ts)
    )
    if end_ts > history.end_ts and not history.is_net:
        raise UsageError(
            f"--end-ts {end_ts} ({format_ts(end_ts)}) is later than the source, which ends at "
            f"{history.end_ts} ({format_ts(history.end_ts)}); specify an earlier --end-ts"
        ).advising(Advice("To revert the commits up to there", {"end_ts": history.end_ts}))
    if apply and sql is not None:
        require_later_writes(history, sql)
    request = replace(request, end_ts=end_ts)
    plan_undo(history, wanted, request, plan, LiveTables(sql) if sql else None)
    assume_no_later_writes(history, plan)
    admit_notes([*plan.notes, *history.notes])
    plan.is_from_backups = history.is_net
    if selection.txns:
        noun = "transaction" if len(selection.txns) == 1 else "transactions"
        return f"Undo of {noun} {', '.join(map(str, sorted(selection.txns)))}"
    last = min(end_ts, history.end_ts)
    return f"Undo of the commits after {format_ts(history.start_ts)} up to {format_ts(last)}"


def _apply_in_rounds(
    sql: SqlClient,
    plan: UndoPlan,
    plan_again: Callable[[], UndoPlan],
    *,
    is_atomic: bool,
    rounds: int = 3,
) -> UndoPlan:
    """Apply a plan, and return it with its results.

    A row that is written during the undo fails its statement's check. The history then shows
    whether that write is a conflict, so it is read again.
    """
    planned = plan.total("conflicts")
    _apply(sql, plan, is_atomic=is_atomic)
    failed = plan.total("conflicts") - planned
    if is_atomic or rounds == 1 or not failed or plan.is_from_backups:
        return plan
    log.info(
        "progress", "some rows may have been written during the undo; reading their history again"
    )
    again = plan_again()
    # A source that does not show the undo itself, such as a copied store, plans its rows again.
    if again.size > failed or again.total("conflicts") >= plan.total("conflicts"):
        return plan
    again = _apply_in_rounds(sql, again, plan_again, is_atomic=False, rounds=rounds - 1)
    again.add_results_of(plan)
    return again


def _apply(sql: SqlClient, plan: UndoPlan, *, is_atomic: bool) -> None:
    from bkctl.history.undo.execution.apply import UndoApplier
    from bkctl.history.undo.execution.reloads import reload_tables

    try:
        applier = UndoApplier(sql, plan, _progress(plan.size))
        if is_atomic:
            applier.run_atomically()
        else:
            applier.run()
        reload_tables(sql, plan)
    except SqlError as e:
        raise ClusterError(
            f"{e}; the undo is incomplete", remedy="Repeat the command to revert the remaining rows"
        ) from None
    except KeyboardInterrupt:
        log.warning("note", "the undo is incomplete; repeat the command to revert the other rows")
        raise


def _progress(total: int) -> Callable[[int], None]:
    """Return a function that counts finished rows, and reports them every few seconds."""
    done, started = 0, time.monotonic()
    shown_at = started

    def advance(rows: int) -> None:
        nonlocal done, shown_at
        done += rows
        if time.monotonic() - shown_at >= PERIOD_SECONDS:
            shown_at = time.monotonic()
            left = format_duration((shown_at - started) * (total - done) / max(done, 1))
            log.info(
                "progress", f"{done:,} of {format_count(total, 'row')} done, about {left} left"
            )

    return advance
