"""Provide helpers to declare options, and the shared options that belong to no group.

Options can also be set by an environment variable (`BKCTL_WAL_DIR` for `--wal-dir`) or in the
configuration file. An option whose default depends on the command or the machine defaults to None.
"""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.codec.tso import (
    BeforeMillisecond,
    EndOfMillisecond,
    end_of_millisecond,
    format_ts,
    is_relative_timestamp,
    names_millisecond,
    parse_timestamp,
)
from bkctl.commands.framework.config_file import is_typed
from bkctl.commands.parsing.sizes_durations import rate
from bkctl.errors import MissingInputError, UsageError
from bkctl.ui.terminal import log, quiet
from bkctl.verdict.notice import Message


class ProgressMode(StrEnum):
    """How progress is shown on stderr."""

    AUTO = "auto"
    RICH = "rich"
    PLAIN = "plain"
    NONE = "none"


def env_name(option: str) -> str:
    """Return an option's environment variable, such as `BKCTL_WAL_DIR` for `--wal-dir`."""
    return "BKCTL_" + option.lstrip("-").upper().replace("-", "_").replace(".", "_")


def option(name: str, *short_names: str, **settings: Any) -> Any:
    """Declare a Typer option that can also be set through its `BKCTL_…` environment variable.

    `settings` go to `typer.Option`.
    """
    variable = env_name(name.split("/")[0])
    return typer.Option(name, *short_names, envvar=variable, show_envvar=False, **settings)


def only_if_given(ctx: typer.Context, param: typer.CallbackParam, value: Any) -> Any:
    """Return an option's value only if it was given on the command line.

    A value from an environment variable or the configuration file is replaced with None.
    """
    return value if is_typed(ctx, param.name or "") else None


class FromClock(int):
    """A TSO derived from this machine's clock, because the user wrote `now` or a relative time."""


def parse_ts(text: str) -> int:
    """Parse an option value as a TSO, or raise `typer.BadParameter` if it is not a timestamp."""
    try:
        ts = parse_timestamp(text)
    except UsageError as e:
        raise typer.BadParameter(str(e)) from None
    return FromClock(ts) if is_relative_timestamp(text) else ts


class _StartOfMillisecond(int):
    """The first TSO of a millisecond, parsed from a time that the user wrote with milliseconds."""


def parse_point(text: str) -> int:
    """Parse a point in time, to the same TSO as br and TiDB's AS OF TIMESTAMP do."""
    ts = parse_ts(text)
    return _StartOfMillisecond(ts) if names_millisecond(text) else ts


def explain_point(name: str, value: object) -> None:
    """Warn if the time in option `name` excludes the commits made within its own millisecond.

    A time written with milliseconds means the first TSO of that millisecond, so it precedes commits
    that bkctl lists with the same time. The warning names the TSO that includes them.
    """
    if isinstance(value, _StartOfMillisecond):
        notify(
            f"{name} {format_ts(value)} is the start of that millisecond. To include the commits "
            f"and backups that are listed at that time, specify {name} {end_of_millisecond(value)}"
        )


def parse_start_ts(text: str) -> int:
    """Parse the exclusive start of a time range into a TSO.

    If the time is written with milliseconds, the range includes all commits of that millisecond.
    """
    ts = parse_ts(text)
    return BeforeMillisecond(ts - 1) if ts and names_millisecond(text) else ts


def parse_end_ts(text: str) -> int:
    """Parse the inclusive end of a time range into a TSO.

    If the time is written with milliseconds, the range includes all commits of that millisecond.
    """
    ts = parse_ts(text)
    return EndOfMillisecond(end_of_millisecond(ts)) if names_millisecond(text) else ts


WorkDir = Annotated[
    Path | None,
    option("--work-dir", metavar="PATH", help="Directory for temporary files (default: $TMPDIR)."),
]
AllowGaps = Annotated[
    bool,
    option(
        "--allow-gaps",
        help=(
            "Continue even if some key ranges are not covered by the backup. The uncovered "
            "ranges are listed."
        ),
    ),
]
Jobs = Annotated[
    int | None,
    option(
        "--jobs",
        metavar="N",
        min=1,
        help=(
            "Number of worker processes. Default: half the CPU cores, but from 1 to 8, and at most "
            "one per GiB of free memory. A value above 4 per core is lowered to that limit."
        ),
    ),
]
RateLimit = Annotated[
    str | None,
    option(
        "--rate-limit",
        metavar="SIZE",
        help="Maximum bytes per second written to storage, such as 50MiB. Default: unlimited.",
    ),
]
Progress = Annotated[
    ProgressMode,
    option(
        "--progress",
        help=(
            "How to display progress on stderr. rich is a live display, plain prints lines of "
            "text, and auto uses rich on a terminal."
        ),
    ),
]
ReadAll = Annotated[
    bool,
    option(
        "--read-all",
        help=(
            "Make an incremental backup read all of the store's SST files. By default, it skips "
            "files that it knows to contain no changes."
        ),
    ),
]
DryRun = Annotated[
    bool, option("--dry-run", help="Show what would be done, without changing anything.")
]

_EXAMPLES = {
    "--db": "a store's directory, such as /var/lib/tikv; or --topology NAME for a TiUP cluster",
    "--storage": "such as local:///backups",
    "--to": "a new output directory; restore also accepts --pd for a cluster",
}


def required[T](name: str, value: T | None) -> T:
    """Return the value of the required option `name`, or raise UsageError if it is not set."""
    if value is None:
        example = f" ({_EXAMPLES[name]})" if name in _EXAMPLES else ""
        raise MissingInputError(
            f"{name} is missing; specify it{example}, or set {env_name(name)} in the environment "
            f"or {name.lstrip('-')} in bkctl.toml"
        ).named(name)
    return value


def parse_rate_limit(text: str | None) -> int | None:
    """Parse --rate-limit into bytes per second; None means unlimited."""
    return rate("--rate-limit", text)


def is_dry_run() -> bool:
    """Return whether the running command only shows what it would do."""
    if (ctx := get_current_context(silent=True)) is None:
        return False
    is_review = ctx.info_name == "undo" and not ctx.params["apply"]
    return is_review or ctx.info_name == "ranges" or bool(ctx.params.get("dry_run"))


def waits_for_turn(wait_lock: int | None) -> bool:
    """Return whether this is a scheduled run without --wait-others, which waits for other runs."""
    return wait_lock is None and quiet.shows_warnings()


def notify(message: Message) -> None:
    """Log a message on stderr: as information if it is routine, and otherwise as a warning."""
    log.tell(message, "notice")
