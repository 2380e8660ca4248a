"""Hold back GC from the time when `bkctl undo` prints its SQL until the undo is applied."""

from __future__ import annotations

import contextlib
from hashlib import blake2b
from typing import TYPE_CHECKING

from bkctl.codec.tso import compose, format_ts, parse_timestamp
from bkctl.history.sources.safe_point import STOP_GC, Collected
from bkctl.ui.terminal import log

if TYPE_CHECKING:
    from bkctl.commands.history.selection import Selection
    from bkctl.history.model import History
    from bkctl.source.gc_hold import GcHold

_MINUTES = 60


class UndoHold:
    """A service GC safe point that keeps the old row versions between runs of `bkctl undo`.

    It is renewed until `stack` closes, and expires an hour later. Its service ID is derived from
    the selected transactions, so that a later run renews or removes the same safe point.
    """

    def __init__(self, selection: Selection, stack: contextlib.ExitStack) -> None:
        times = [int(ts or 0) for ts in (selection.start_ts, selection.end_ts)]
        selected = repr((sorted(selection.txns), times, list(selection.tables or ())))
        self._service = f"bkctl-undo-{blake2b(selected.encode(), digest_size=8).hexdigest()}"
        self._stack, self._is_needed = stack, False
        self._hold: GcHold | None = None

    def take_over(self, history: History) -> None:
        """Extend the service GC safe point of `history`, if it has one, beyond its closing."""
        if self._hold is not None or not isinstance(history, Collected):
            return
        self._is_needed = history.gc.has_tidb
        if (own := history.gc.hold) and own.is_set:
            hold = self._stack.enter_context(own.handed_over(self._service, _MINUTES * 60))
            self._hold = hold if hold.is_set else None

    def release(self) -> None:
        """Let GC continue when the command ends."""
        if self._hold is not None:
            self._hold.discard()
        self._hold, self._is_needed = None, False

    def announce(self) -> list[tuple[str, str]]:
        """Tell the user whether GC is held back for the undo, and for how long.

        Return [(service ID, expiry time)] of the service GC safe point, or [] if none is set.
        """
        if self._hold is None:
            if self._is_needed:
                log.warning(
                    "gc_hold",
                    f"{STOP_GC}. Without an answer from PD (--pd), bkctl cannot hold GC back, so "
                    "it can remove the old versions before the next run",
                )
            return []
        until = format_ts(parse_timestamp("now") + compose(_MINUTES * 60_000))
        log.info(
            "gc_hold",
            f"GC is held back for {_MINUTES} minutes, until {until}; repeat the review to extend "
            f"that, or end it with pd-ctl service-gc-safepoint delete {self._service}",
        )
        return [(self._service, until)]
