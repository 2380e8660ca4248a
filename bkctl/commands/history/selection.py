"""Declare the options with which `changes` and `undo` select transactions."""

from __future__ import annotations

from collections.abc import Set
from typing import Annotated

import typer

from bkctl.codec.tso import MAX_TSO, format_ts
from bkctl.commands.framework.declare import only_if_given, parse_ts
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.errors import UsageError
from bkctl.ui.terminal import redaction

_TIMES = "Accepts a TSO, an RFC 3339 time, now, or a relative time such as -15m."


def _parse_id(text: str) -> int:
    digits = text.strip()
    if not (digits.isascii() and digits.isdecimal() and len(digits) < 20 and int(digits) < MAX_TSO):
        raise typer.BadParameter(
            f"{text!a} is not a transaction ID; bkctl changes lists the IDs, which are TSOs"
        )
    return int(digits)


class Selection(OptionGroup, frozen=True):
    """Transactions

    The options that select commits. A configuration file's time range and filter are meant for
    backups, so these are read only from the command line.
    """

    start_ts: Annotated[
        int | None,
        typer.Option(
            "--start-ts",
            metavar="TS",
            parser=parse_ts,
            callback=only_if_given,
            help=f"Select what was committed after this time. {_TIMES}",
        ),
    ] = None
    end_ts: Annotated[
        int | None,
        typer.Option(
            "--end-ts",
            metavar="TS",
            parser=parse_ts,
            callback=only_if_given,
            help=f"Select what was committed up to this time. {_TIMES}",
        ),
    ] = None
    txn_ids: Annotated[
        list[int] | None,
        typer.Option(
            "--txn",
            metavar="ID",
            parser=_parse_id,
            callback=only_if_given,
            help="Select the transaction with this ID, which is its start timestamp. Repeatable.",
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

    @property
    def txns(self) -> frozenset[int]:
        """The IDs of the selected transactions, or no IDs if the time range alone selects."""
        return frozenset(self.txn_ids or ())

    @property
    def txn(self) -> int | None:
        """The ID of the only selected transaction."""
        if len(self.txns) > 1:
            raise UsageError("specify --txn only once")
        return min(self.txns, default=None)

    def checked_start(self) -> int:
        """Return the start of the time range, or raise UsageError if the options are invalid."""
        if redaction.is_on():
            raise UsageError("--redact would hide the rows that this command prints; remove it")
        start = min(self.txns, default=None) if self.start_ts is None else self.start_ts
        if start is None:
            raise UsageError("specify --start-ts, such as --start-ts -10m, or --txn ID")
        if self.end_ts is not None and start > self.end_ts:
            raise UsageError(
                f"{'--txn' if self.start_ts is None else '--start-ts'} {start} "
                f"({format_ts(start)}) is later than --end-ts {self.end_ts} "
                f"({format_ts(self.end_ts)})"
            )
        return int(start)

    def check_source(self, *, is_net: bool) -> None:
        """Raise UsageError if a transaction is selected, but the source has no transactions."""
        if is_net and self.txns:
            raise UsageError(
                "--txn: backups have no history of transactions; add --log, or use --pd or --db"
            )

    def check_found(self, found: Set[int], end_ts: int) -> None:
        """Raise UsageError with the selected IDs that are not in `found`, if there are any."""
        if missing := sorted(self.txns - found):
            raise UsageError(
                f"--txn {', '.join(map(str, missing))}: no such transaction has changed the "
                f"selected rows up to {format_ts(end_ts)}; bkctl changes lists the IDs"
            )

    def not_found(self, end_ts: int) -> UsageError:
        """Return the error for a --txn that changed none of the selected rows."""
        return UsageError(
            f"--txn {self.txn}: no such transaction has changed the selected rows up to "
            f"{format_ts(end_ts)}; bkctl changes lists the IDs"
        )
