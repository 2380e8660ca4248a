"""Report an option that selects data and takes one value, if it is given several times.

The parser keeps only the last value. Scripts rely on that to override their defaults, so it is a
warning, unless the values can only be meant to add up, or the selected rows would be reverted.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Any

from bkctl.errors import UsageError
from bkctl.ui.terminal import log

_KEY_RANGE = frozenset({"--start-key", "--end-key"})
_TIME_RANGE = frozenset({"--start-ts", "--end-ts"})
_SELECTING = frozenset(
    {
        *_KEY_RANGE,
        *_TIME_RANGE,
        *("--at", "--name", "--cf", "--keyspace", "--store-id", "--subset"),
        *(
            "--storage",
            "--log",
            "--pd",
            "--tidb",
            "--to",
            "--region-map",
            "--cluster",
            "--topology",
        ),
        *("--schemas-backup", "--schemas-from"),
        *("--keep-last", "--keep-daily", "--keep-weekly", "--keep-monthly", "--keep-within"),
    }
)


def values_of(option: str, args: Sequence[str]) -> Iterator[str]:
    """Yield each value of `option` in the unparsed command-line arguments `args`."""
    for position, arg in enumerate(takewhile("--".__ne__, args)):
        name, equals, value = arg.partition("=")
        if name == option:
            yield value if equals else "".join(args[position + 1 : position + 2])


def check_repeated_options(command: Any, args: Sequence[str]) -> None:
    """Warn if a single-valued option that selects data is repeated, since only the last counts.

    Raise UsageError instead if the values can only be meant to add up, or if the command would
    revert the selected rows.
    """
    single = {name for each in command.params if not each.multiple for name in each.opts}
    repeated = {name for name in single & _SELECTING if len(set(values_of(name, args))) > 1}
    if repeated >= _KEY_RANGE:
        refused = _KEY_RANGE
    elif command.name == "undo" or (command.name == "changes" and repeated >= _TIME_RANGE):
        refused = _TIME_RANGE & repeated
    else:
        refused = frozenset()
    if refused:
        raise UsageError(
            f"{' and '.join(sorted(refused, reverse=True))}: {command.name} takes only one range, "
            "but several are given; run it once for each range"
        )
    # The values are not shown, because keys and URLs can be secret.
    for name in sorted(repeated):
        log.warning(
            "repeated_option",
            f"{name} is given with different values, but takes only one; all except the last are "
            "ignored. Specify it only once",
        )
