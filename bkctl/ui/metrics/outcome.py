"""Describe the outcome of a command other than backup, for hooks and metrics."""

from __future__ import annotations

from msgspec import Struct

MAX_REPORTED_FAILURES = 100


class Failure(Struct, frozen=True):
    """One error of a command: its kind from `bkctl.errors`, and its message."""

    kind: str
    message: str


class CommandOutcome(Struct, frozen=True):
    """The outcome of one run of `command`; `status` is ok, damaged, failed or cancelled.

    `name` is the backup's name, if the command concerned one backup. `files` and `size` (bytes) are
    the amounts processed. `result` is the document that `--json` prints, or None if the command
    ended before producing it.
    """

    command: str
    status: str
    name: str = ""
    errors: tuple[Failure, ...] = ()
    files: int = 0
    size: int = 0
    seconds: float = 0.0
    result: object = None

    def to_json_dict(self) -> dict[str, object]:
        """Return the command's outcome as the JSON document that the user's
        hook commands receive.
        """
        return {
            "command": self.command,
            "status": self.status,
            "name": self.name,
            "errors": [{"kind": each.kind, "message": each.message} for each in self.errors],
            "files": self.files,
            "size": self.size,
            "seconds": self.seconds,
            "result": self.result,
        }
