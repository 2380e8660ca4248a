"""Define how a run ends: its status in JSON, its exit code, and the status that a hook gets."""

from __future__ import annotations

from typing import NamedTuple

from bkctl.errors import DamagedBackupError

NO_QUORUM, PARTIAL = 7, 8


class Outcome(NamedTuple):
    """The `status` in a command's JSON output, and its exit `code`."""

    status: str
    code: int = 0

    def ending_with(self, code: int) -> Outcome:
        """Return this outcome with another exit code. Only exit code 0 can have the status `ok`."""
        if self.status != OK.status or not code:
            return Outcome(self.status, code)
        return Outcome("partial" if code in (NO_QUORUM, PARTIAL) else "failed", code)


OK, PLANNED = Outcome("ok"), Outcome("planned")
DAMAGED = Outcome("damaged", DamagedBackupError.exit_code)
DIFFERENT = Outcome("different", DamagedBackupError.exit_code)


def finished_code(*, is_partial: bool, has_minority: bool = False) -> int:
    """Return the exit code of work that has finished."""
    return PARTIAL if is_partial else NO_QUORUM if has_minority else 0


def hook_status(code: int) -> str:
    """Return the status in the hooks and metrics of any command but a backup."""
    statuses = {each.code: each.status for each in (OK, DAMAGED)}
    return statuses.get(code, "cancelled" if code > 128 else "failed")
