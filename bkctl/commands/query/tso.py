"""`bkctl tso`: converts between TSO and time."""

from __future__ import annotations

from typing import Annotated

import typer
from msgspec import Struct

from bkctl.codec.tso import compose, format_ts, logical, parse_timestamp, physical_ms
from bkctl.commands.options.output import Output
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


class _Converted(Struct, frozen=True):
    value: str
    ts: int

    @property
    def time(self) -> str:
        """The physical time of the TSO, in UTC."""
        return format_ts(compose(physical_ms(self.ts)))

    def as_json(self) -> dict[str, object]:
        return {
            "value": self.value,
            "tso": self.ts,
            "time": self.time,
            "physical_ms": physical_ms(self.ts),
            "logical": logical(self.ts),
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
    converted = [_Converted(value, parse_timestamp(value)) for value in inputs]
    if output.json:
        print_json([entry.as_json() for entry in converted])
        return
    for entry in converted:
        typer.echo(
            f"{entry.ts}  {entry.time}  {physical_ms(entry.ts)} ms  logical {logical(entry.ts)}"
        )
