"""How options are declared, and those of no group that several commands have.

Every option can also be set by a variable (`--wal-dir` by `BKCTL_WAL_DIR`) and in a configuration
file. Where an option's default depends on the command or the machine, its value is None here.
"""

from __future__ import annotations

from enum import Enum
from pathlib import Path
from typing import Annotated, Any, TypeVar

import typer

from bkctl.codec.tso import is_by_clock, parse_timestamp
from bkctl.commands.parsing.sizes_durations import rate
from bkctl.errors import UsageError
from bkctl.ui.terminal import log

_T = TypeVar("_T")


class ProgressMode(str, Enum):
    """How progress is shown on stderr."""

    AUTO = "auto"
    RICH = "rich"
    PLAIN = "plain"
    NONE = "none"


def env_name(option: str) -> str:
    """The variable that sets an option: `BKCTL_WAL_DIR` for `--wal-dir`."""
    return "BKCTL_" + option.lstrip("-").upper().replace("-", "_").replace(".", "_")


def option(*names: str, **settings: Any) -> Any:
    """Declare an option that a variable sets too; `settings` are those of `typer.Option`."""
    variable = env_name(names[0].split("/")[0])
    return typer.Option(*names, envvar=variable, show_envvar=False, **settings)


class FromClock(int):
    """A TSO that was given by this machine's clock: `now`, or a time ago."""


def parse_ts(text: str) -> int:
    """The TSO an option's text means; a usage error naming the option for anything else."""
    try:
        ts = parse_timestamp(text)
    except UsageError as e:
        raise typer.BadParameter(str(e)) from None
    return FromClock(ts) if is_by_clock(text) else ts


WorkDir = Annotated[
    Path | None,
    option("--work-dir", metavar="PATH", help="Room for temporary files; default: $TMPDIR."),
]
AllowGaps = Annotated[
    bool,
    option("--allow-gaps", help="Continue if some keys are not covered, and list them."),
]
Jobs = Annotated[
    int | None,
    option(
        "--jobs",
        metavar="N",
        min=1,
        help="Worker processes, 4 a core at most; default: half the cores, 1 to 8.",
    ),
]
RateLimit = Annotated[
    str | None,
    option(
        "--rate-limit", metavar="SIZE", help="Bytes a second to storage, like 50MiB; default: all."
    ),
]
Progress = Annotated[ProgressMode, option("--progress", help="Progress on stderr.")]
ReadAll = Annotated[
    bool,
    option("--read-all", help="Read also files that hold no commit of an incremental's window."),
]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Only say what would be done.")]

_EXAMPLES = {
    "--db": "like /var/lib/tikv",
    "--region-map": "store: the regions that the store knows",
    "--storage": "like local:///backups",
    "--to": "a new directory; --pd restores into a cluster",
}


def required(name: str, value: _T | None) -> _T:
    """An option's value; UsageError saying how to give it where it has none."""
    if value is None:
        example = f" ({_EXAMPLES[name]})" if name in _EXAMPLES else ""
        raise UsageError(
            f"{name} is missing; give it{example}, or set {env_name(name)} or "
            f"{name.lstrip('-')} in bkctl.toml"
        )
    return value


def bytes_a_second(text: str | None) -> int | None:
    """What --rate-limit says, in bytes a second."""
    return rate("--rate-limit", text)


def notify(message: str) -> None:
    """Say on stderr what the user should know and nothing depends on."""
    log.info("notice", message)
