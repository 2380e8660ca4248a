"""Declare --part and --wait, with which each host backs up its own store."""

from __future__ import annotations

from typing import Annotated

from bkctl.commands.framework.declare import option
from bkctl.commands.framework.option_groups import OptionGroup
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
                "Back up only this machine's store, as part of a cluster backup. Run the same "
                "command on every machine: the stores agree on the name and end timestamp, and "
                "the last one finalizes the backup. With an absolute --end-ts, finalize it with "
                "bkctl seal."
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
                "Region. Default: 5m, or no waiting with an absolute --end-ts."
            ),
        ),
    ] = None

    def check(self) -> None:
        """Raise UsageError if --wait is used without --part."""
        if not self.part and self.wait is not None:
            raise UsageError("--wait requires --part; add --part, or remove --wait")
