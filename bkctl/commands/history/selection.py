"""Declare the options with which `changes` and `undo` select transactions."""

from __future__ import annotations

from collections.abc import Set
from functools import cached_property
from typing import Annotated

import typer

from bkctl.codec.tso import format_ts
from bkctl.commands.framework.declare import only_if_given, parse_end_ts, parse_start_ts
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.history.transaction_ids import transaction_ids
from bkctl.errors import UsageError
from bkctl.ui.terminal import redaction

_TIMES = (
    "Accepts a TSO, an RFC 3339 time, now, or a relative time such as -15m. A time with "
    "milliseconds includes the commits that are listed at that time."
)


class TransactionStart(int):
    """The start of a time range that is the oldest selected ID.

    Only the commits must be in the range, so it may start later if the source does.
    """


class TransactionNotFoundError(UsageError):
    """A selected transaction is not in the history. `oldest` is the lowest ID of those missing."""

    oldest = 0


class Selection(OptionGroup, frozen=True, dict=True):
    """Transactions

    The options that select commits. A configuration file's time range and filter are meant for
    backups, so these are read only from the command line.
    """

    start_ts: Annotated[
        int | None,
        typer.Option(
            "--start-ts",
            metavar="TS",
            parser=parse_start_ts,
            callback=only_if_given,
            help=f"Select what was committed after this time. {_TIMES}",
        ),
    ] = None
    end_ts: Annotated[
        int | None,
        typer.Option(
            "--end-ts",
            metavar="TS",
            parser=parse_end_ts,
            callback=only_if_given,
            help=f"Select what was committed up to this time. {_TIMES}",
        ),
    ] = None
    txn_values: Annotated[
        list[str] | None,
        typer.Option(
            "--txn",
            metavar="ID|@FILE",
            callback=only_if_given,
            help=(
                "Select the transaction with this ID, which is its start timestamp. Repeatable. "
                "@FILE, or - for stdin, has one ID or one line of bkctl changes on each line."
            ),
        ),
    ] = None
    tables: Annotated[
        list[str] | None,
        typer.Option(
            "--filter",
            metavar="DB.TABLE",
            callback=only_if_given,
            help=(
                "Select only tables that matched this pattern at some time in the range, such as "
                "'shop.*'. The syntax is br's. Default: all tables except TiDB's system tables."
            ),
        ),
    ] = None

    @cached_property
    def txns(self) -> frozenset[int]:
        """The IDs of the selected transactions, or no IDs if the time range alone selects."""
        return transaction_ids(self.txn_values or ())

    def checked_start(self) -> int:
        """Return the start of the time range, or raise UsageError if the options are invalid."""
        if redaction.is_on():
            raise UsageError("--redact would hide the rows that this command prints; remove it")
        oldest = TransactionStart(min(self.txns)) if self.txns else None
        start = oldest if self.start_ts is None else self.start_ts
        if start is None:
            raise UsageError("specify --start-ts, such as --start-ts -10m, or --txn ID")
        if self.end_ts is not None and start > self.end_ts:
            raise UsageError(
                f"{'--txn' if self.start_ts is None else '--start-ts'} {start} "
                f"({format_ts(start)}) is later than --end-ts {self.end_ts} "
                f"({format_ts(self.end_ts)}); specify a later --end-ts, or omit it"
            )
        return start

    def check_source(self, *, is_net: bool) -> None:
        """Raise UsageError if a transaction is selected, but the source has no transactions."""
        if is_net and self.txns:
            raise UsageError(
                "--txn: backups have no history of transactions; add --log, or use --pd or --db"
            )

    def check_found(self, found: Set[int], end_ts: int) -> None:
        """Raise UsageError with the selected IDs that are not in `found`, if there are any."""
        if missing := sorted(self.txns - found):
            error = TransactionNotFoundError(
                f"--txn {', '.join(map(str, missing))}: no such transaction has changed the "
                f"selected rows up to {format_ts(end_ts)}; bkctl changes lists the IDs"
            )
            error.oldest = missing[0]
            raise error
