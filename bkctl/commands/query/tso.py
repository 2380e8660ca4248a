"""`bkctl tso`: converts between TSO and time."""

from __future__ import annotations

from typing import Annotated

import typer

from bkctl.codec.tso import compose, format_ts, logical, parse_timestamp, physical_ms
from bkctl.commands.options.reporting.output import Output
from bkctl.ui.terminal.output import print_json

HELP = """\
A VALUE is a TSO, an RFC 3339 time, now, or a relative time such as -15m (units: s, m, h, d, w). No
value, or -, means now. Each output line has the TSO, the time in UTC, the milliseconds since 1970
and the logical counter.

\b
Example:
  bkctl tso 440000000000500000 2026-11-23T10:15:00Z -15m

\b
Exit codes: 0 success; 2 a value is not a valid timestamp.
"""
# Treat -15m and -2h as values, not as options or a request for help.
CONTEXT = {"ignore_unknown_options": True, "help_option_names": ["--help"]}


def _converted(value: str) -> dict[str, object]:
    """Return a timestamp as a TSO, as its physical time in UTC, and as the TSO's two parts."""
    ts = parse_timestamp(value)
    return {
        "value": value,
        "tso": ts,
        "time": format_ts(compose(physical_ms(ts))),
        "physical_ms": physical_ms(ts),
        "logical": logical(ts),
    }


def tso(
    *,
    values: Annotated[
        list[str] | None,
        typer.Argument(metavar="VALUE...", help="TSOs or times to convert (default: now)."),
    ] = None,
    output: Output,
) -> None:
    """Print each value both as a TSO and as a time."""
    inputs = ["now" if value == "-" else value for value in values or ["now"]]
    converted = list(map(_converted, inputs))
    if output.json:
        print_json(converted)
        return
    for entry in converted:
        typer.echo("{tso}  {time}  {physical_ms} ms  logical {logical}".format_map(entry))
