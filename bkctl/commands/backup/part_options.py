"""Declare --part and --wait, with which each host backs up its own store."""

from __future__ import annotations

from typing import Annotated

from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.commands.options.time_range import Window
from bkctl.errors import UsageError


class Parts(OptionGroup, frozen=True):
    """Per-store backups on several machines

    The options for backing up a cluster by running bkctl separately on each store's machine.
    """

    part: Annotated[
        bool,
        option(
            "--part",
            help=(
                "Back up only this machine's store, as part of a cluster backup that bkctl "
                "seal finalizes. Use the same --name, --end-ts and other options on every "
                "machine."
            ),
        ),
    ] = False
    wait: Annotated[
        str | None,
        option(
            "--wait",
            metavar="SPAN",
            help=(
                "With --part, how long to wait for bkctl to run on the other stores' machines, "
                "such as 30m. bkctl needs their Raft states to decide which store backs up each "
                "Region."
            ),
        ),
    ] = None

    def check(self, window: Window) -> None:
        """Check that --part and --wait are used correctly, and raise UsageError if they are not.

        --part requires an absolute --end-ts, and --wait requires --part.
        """
        if not self.part:
            if self.wait is not None:
                raise UsageError("--wait requires --part; add --part, or remove --wait")
            return
        if window.ends_by_clock:
            raise UsageError(
                "--part needs an --end-ts that is the same on all machines. Specify a TSO or an "
                'absolute time. For example, the last full hour is --end-ts "$(date -u '
                '+%Y-%m-%dT%H:00:00Z)"'
            )
