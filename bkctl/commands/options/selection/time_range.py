"""Declare --start-ts and --end-ts, which set a backup's time range."""

from __future__ import annotations

import time
from collections.abc import Iterable
from functools import cached_property
from pathlib import Path
from typing import Annotated

from bkctl.codec.tso import MAX_TSO, compose, describe_ts, format_ts, is_in_future, parse_timestamp
from bkctl.commands.framework.declare import FromClock, explain_point, option, parse_point, parse_ts
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.errors import AccessError, UsageError
from bkctl.process.host.host_errors import from_readable_stores
from bkctl.store.datadir.last_write import last_write
from bkctl.ui.terminal import log


class TypedTime(int):
    """A TSO that the user wrote as a time. It prints as `text`, because a TSO would be exact."""

    text: str

    def __str__(self) -> str:
        return self.text


def _parse_start(text: str) -> int:
    if text.strip().isdigit():
        return parse_ts(text)
    start = TypedTime(parse_ts(text))
    start.text = text
    return start


class Window(OptionGroup, frozen=True, dict=True):
    """Time range

    The --start-ts and --end-ts options, which select the commits that a backup contains.
    """

    start_ts: Annotated[
        int | None,
        option(
            "--start-ts",
            metavar="TS",
            parser=_parse_start,
            help=(
                "Back up only changes committed after this time. A TSO is exact. An RFC 3339 time "
                "after the newest backup means that backup's end. A relative time such as -24h "
                "continues the chain, or starts one. The default, 0, takes a full backup."
            ),
        ),
    ] = None
    end_ts: Annotated[
        int | None,
        option(
            "--end-ts",
            metavar="TS",
            parser=parse_point,
            help=(
                "Back up the data as of this time (default: now, by PD's clock with --pd; two "
                "minutes ago for a running cluster without it). Accepts a TSO, an RFC 3339 time, "
                "now, or a relative time such as -15m."
            ),
        ),
    ] = None

    @property
    def start(self) -> int:
        """The value of --start-ts as a TSO, or 0 if it is not set, which means a full backup."""
        return int(self.start_ts or 0)

    @cached_property
    def end(self) -> int:
        """The backup's end timestamp: --end-ts, or the current time when this is first accessed."""
        return parse_timestamp("now") if self.end_ts is None else int(self.end_ts)

    @property
    def ends_by_clock(self) -> bool:
        """Whether --end-ts depends on the local clock: it is omitted, `now` or relative."""
        return self.end_ts is None or isinstance(self.end_ts, FromClock)

    def check(self, end: int | None = None) -> None:
        """Raise UsageError if the start timestamp is later than the end timestamp.

        `end` replaces the end timestamp, for a backup that takes it from PD.
        """
        end = self.end if end is None else end
        if self.start > end:
            raise UsageError(
                f"--start-ts {describe_ts(self.start)} is later than --end-ts {describe_ts(end)}; "
                "specify an earlier --start-ts or a later --end-ts"
            )

    def explain_end(self) -> None:
        """Warn if --end-ts has milliseconds, as commits within that millisecond are left out."""
        explain_point("--end-ts", self.end_ts)

    def warn_of_future(self) -> None:
        """Warn if --end-ts is in the future, because the backup would miss commits made until then.

        The maximum TSO causes no warning: TiKV uses it to mean "all data".
        """
        now = time.time()
        if self.end != MAX_TSO and is_in_future(self.end, now):
            log.warning(
                "future_end",
                (
                    f"--end-ts {describe_ts(self.end)} is in the future: this machine's "
                    f"clock shows {format_ts(compose(int(now * 1000)))}. Later commits will be "
                    "missing from this backup, and --incremental will not use it as a base. "
                    "Correct the clock, or omit --end-ts"
                ),
            )


def check_clock(stores: Iterable[Path]) -> None:
    """Raise UsageError if this machine's clock is earlier than the last write to a TiKV store.

    With such a clock, a backup at the current time would omit the newest data.
    """
    now = time.time()
    try:
        times = from_readable_stores(lambda path: (path, last_write(path)), list(stores))
    except AccessError:
        return  # Opening the stores reports it, unless they are on other hosts.
    for path, seconds in times:
        written = compose(int(seconds * 1000))
        if is_in_future(written, now):
            raise UsageError(
                f"{path}: the store was last written at {format_ts(written)}, but this machine's "
                f"clock shows only {format_ts(compose(int(now * 1000)))}. Correct the clock, or "
                "specify an absolute time with --end-ts (--at for export)"
            )
