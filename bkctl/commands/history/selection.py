"""Declare the options with which `changes` and `undo` select transactions."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Set
from functools import cached_property
from typing import Annotated

import typer

from bkctl.codec.text.saved_text import decode_text
from bkctl.codec.tso import format_ts
from bkctl.commands.framework.declare import only_if_given, parse_end_ts, parse_start_ts
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.errors import UsageError
from bkctl.process.files.small import read_small
from bkctl.process.shortage import os_error_reason
from bkctl.ui.terminal import redaction

_TIMES = (
    "Accepts a TSO, an RFC 3339 time, now, or a relative time such as -15m. A time with "
    "milliseconds includes the commits that are listed at that time."
)

_MAX_BYTES = 64 << 20
_MAX_QUOTED = 80
_ID = r"(?P<id>\d{1,19})"
_COMMITTED = r"(?:\*\s+)?\d{4}-\d\d-\d\dT[\d:.]+Z\s+"
_COMMENT = r"(?:#|--\s).*"
# Each form has one place for the ID. A second number could be a commit timestamp or a row count.
_LINES = tuple(
    re.compile(form, re.ASCII)
    for form in (
        rf"""(?P<quote>["']?){_ID}(?P=quote)[,;]?\s*(?:{_COMMENT})?""",
        rf"{_COMMITTED}{_ID}(?:\s.*)?",
        rf"{_ID}\s+[\d,]{{1,13}}\s+\S.*: [\d,]+ (?:inserted|updated|deleted).*",
        rf"(?:# )?Txn_start_ts: {_ID}",
    )
)
_SKIPPED = re.compile(rf"|--|{_COMMENT}|committed\s+transaction\b.*")
_DDL = re.compile(rf"{_COMMITTED}DDL\b")
_LARGEST = "largest:"


class TransactionStart(int):
    """A start timestamp that defaults to the oldest transaction ID (start_ts) in --txn.

    Only the transactions' commits must be in the time range, so the range may start later if the
    available history does.
    """


class TransactionNotFoundError(UsageError):
    """A transaction in --txn is not in the history; `oldest` is the lowest missing ID."""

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
        """The transaction IDs from --txn; empty if only a time range was specified."""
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
        """Raise UsageError if --txn is set, but the source records no individual transactions.

        `is_net` means that the source has only the net changes between backups.
        """
        if is_net and self.txns:
            raise UsageError(
                "--txn: backups have no history of transactions; add --log, or use --pd or --db"
            )

    def check_found(self, found: Set[int], end_ts: int) -> None:
        """Raise UsageError if any transaction ID from --txn is not in `found`."""
        if missing := sorted(self.txns - found):
            error = TransactionNotFoundError(
                f"--txn {', '.join(map(str, missing))}: no such transaction has changed the "
                f"selected rows up to {format_ts(end_ts)}; bkctl changes lists the IDs"
            )
            error.oldest = missing[0]
            raise error


def transaction_ids(values: Iterable[str]) -> frozenset[int]:
    """Return the IDs that values of --txn name: an ID, `@FILE`, or `-` for stdin.

    Raise UsageError if a value is invalid or names no ID.
    """
    ids: set[int] = set()
    for value in dict.fromkeys(each.strip() for each in values):
        if value == "-" or value.startswith("@"):
            ids |= _ids_in(_read(value), f"--txn {value}")
        elif re.fullmatch(_ID, value, re.ASCII):
            ids.add(int(value))
        else:
            raise UsageError(
                f"--txn {value[:_MAX_QUOTED]!a} is not a transaction ID; bkctl changes lists the "
                "IDs, which are TSOs. For several IDs, repeat --txn, or write --txn @FILE"
            )
    return frozenset(ids)


def _read(value: str) -> str:
    try:
        if value not in ("-", "@-"):
            return decode_text(read_small(value[1:], _MAX_BYTES, waits=True))
        data = sys.stdin.buffer.read(_MAX_BYTES + 1) if sys.stdin else b""
        if len(data) > _MAX_BYTES:
            raise UsageError(
                f"--txn {value}: the list has more than {_MAX_BYTES:,} bytes; split it into "
                "several files"
            )
        return decode_text(data)
    except (OSError, ValueError) as e:
        why = os_error_reason(e) if isinstance(e, OSError) else "it is not text in UTF-8 or UTF-16"
        raise UsageError(
            f"--txn {value}: cannot read the list of transactions: {why}; check the path after @"
        ) from None


def _ids_in(text: str, source: str) -> set[int]:
    ids: set[int] = set()
    is_repetition = False
    # Files that were concatenated can have several byte order marks and kinds of line endings.
    for number, line in enumerate(
        map(str.strip, re.split("[\r\n]", text.replace("\ufeff", ""))), 1
    ):
        if found := next(filter(None, (form.fullmatch(line) for form in _LINES)), None):
            id = int(found["id"])
            if is_repetition and id not in ids:
                raise UsageError(
                    f"{source}: line {number}: transaction {id} is only under '{_LARGEST}', which "
                    "repeats lines of the listing. Remove that line, or the heading to select it"
                )
            ids.add(id)
        elif line == _LARGEST or line.startswith("total: "):
            is_repetition = line == _LARGEST
        elif _DDL.match(line):
            raise UsageError(
                f"{source}: line {number} is a DDL statement, which cannot be selected; remove it"
            )
        elif not _SKIPPED.fullmatch(line):
            raise UsageError(
                f"{source}: line {number}: {line[:_MAX_QUOTED]!a} is not a transaction ID; write "
                "one ID on each line, or lines of the listing of bkctl changes"
            )
    if not ids:
        raise UsageError(
            f"{source}: the list has no transaction IDs; write one ID on each line, as bkctl "
            "changes lists them"
        )
    return ids
