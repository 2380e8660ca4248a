"""The options that say of which time data is taken, and since when."""

from __future__ import annotations

import time
from collections.abc import Iterable
from functools import cached_property
from pathlib import Path
from typing import Annotated

from bkctl.codec.tso import MAX_TSO, compose, format_ts, is_ahead, parse_timestamp
from bkctl.commands.framework.declare import FromClock, option, parse_ts
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.errors import UsageError
from bkctl.store.datadir.last_write import last_write
from bkctl.ui.terminal import log


class Window(OptionGroup, frozen=True, dict=True):
    """Time"""

    start_ts: Annotated[
        int | None,
        option(
            "--start-ts",
            metavar="TS",
            parser=parse_ts,
            help="Take what changed after this: TSO, RFC 3339 time, now or -15m; 0, the default: "
            "all.",
        ),
    ] = None
    end_ts: Annotated[
        int | None,
        option(
            "--end-ts",
            metavar="TS",
            parser=parse_ts,
            help="Take the data as of this: TSO, RFC 3339 time, now (the default) or -15m.",
        ),
    ] = None

    @property
    def start(self) -> int:
        """Where it begins; 0 for all."""
        return int(self.start_ts or 0)

    @cached_property
    def end(self) -> int:
        """Where it ends: now, the moment that this is asked for first, if nothing is said."""
        return parse_timestamp("now") if self.end_ts is None else int(self.end_ts)

    @property
    def ends_by_clock(self) -> bool:
        """Whether this machine's clock tells the end."""
        return self.end_ts is None or isinstance(self.end_ts, FromClock)

    def check(self) -> None:
        """Raise UsageError unless it begins at its end or before."""
        if self.start > self.end:
            raise UsageError(
                f"--start-ts {self.start} ({format_ts(self.start)}) lies after "
                f"--end-ts {self.end} ({format_ts(self.end)})"
            )

    def warn_of_future(self) -> None:
        """Warn of an end that has not come yet: commits up to it may follow.

        The largest TSO is no time, but TiKV's word for all that there is.
        """
        now = time.time()
        if self.end != MAX_TSO and is_ahead(self.end, now):
            log.warning(
                "future_end",
                f"--end-ts {self.end} ({format_ts(self.end)}) has not come yet: it is "
                f"{format_ts(compose(int(now * 1000)))} by this machine's clock; what is committed "
                "until then is not in this backup, and --incremental does not build on it",
            )


def check_clock(stores: Iterable[Path]) -> None:
    """Raise UsageError where a store was written to after now: what came last would be left out.

    A machine that only looks after a dead store may have its clock wrong.
    """
    now = time.time()
    for path in stores:
        written = compose(max(0, int(last_write(path) * 1000)))
        if is_ahead(written, now):
            raise UsageError(
                f"{path}: was written to at {format_ts(written)}, and it is only "
                f"{format_ts(compose(int(now * 1000)))} by this machine's clock; set the clock, or "
                "give --end-ts as a time"
            )
