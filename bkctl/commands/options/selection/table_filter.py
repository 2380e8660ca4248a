"""Declare --filter and --partition, which select TiDB tables and partitions."""

from __future__ import annotations

import re
from functools import partial
from typing import TYPE_CHECKING, Annotated

from msgspec.structs import replace

from bkctl.commands.framework.declare import option
from bkctl.errors import UsageError
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.tidb.table_filter import TableFilter

Filter = Annotated[
    list[str] | None,
    option(
        "--filter",
        metavar="DB.TABLE",
        help=(
            "Include only tables that match this pattern, such as 'shop.*'. The syntax is br's: "
            "'!shop.log_*' excludes tables, '/^a/./b$/' uses regular expressions, and @FILE "
            "reads patterns from a file. If the option is repeated, the last matching pattern "
            "wins."
        ),
    ),
]


Partition = Annotated[
    list[str] | None,
    option(
        "--partition",
        metavar="NAME",
        help=(
            "Read only this partition of the tables that --filter selects. Repeat the option, or "
            "separate names with commas. A restore also needs --tidb and --rename."
        ),
    ),
]


def partition_filter(
    rules: list[str] | None, partitions: list[str] | None, *, is_strict: bool = False
) -> TableFilter | None:
    """Parse --filter and --partition as `table_filter` does, or return None without them."""
    wanted = table_filter(rules, is_strict=is_strict)
    if not partitions:
        return wanted
    if wanted is None:
        raise UsageError("--partition needs its table; add --filter DB.TABLE")
    found = re.findall(r"`((?:[^`]|``)+)`|([^,\s][^,]*)", ",".join(partitions).lower())
    if not (names := {quoted.replace("``", "`") or plain.strip() for quoted, plain in found}):
        raise UsageError("--partition is empty; specify the name of a partition")
    return replace(wanted, partitions=tuple(sorted(names)))


def table_filter(rules: list[str] | None, *, is_strict: bool = False) -> TableFilter | None:
    """Parse the --filter rules, or return None without any. Raise UsageError for an invalid one.

    A rule that turns out to select no table causes a warning, or with `is_strict` a UsageError.
    """
    if not rules:
        return None
    from bkctl.tidb.table_filter import TableFilter

    skipped = partial(log.tell_once, event="skipped_tables")
    return replace(TableFilter.parse(rules, _refuse if is_strict else _warn), on_skipped=skipped)


def _warn(message: str) -> None:
    log.tell_once(message, "unused_filter")


def _refuse(message: str) -> None:
    raise UsageError(message)
