"""Describe the outcome of a command other than backup, for hooks and metrics."""

from __future__ import annotations

from msgspec import Struct

MAX_REPORTED_FAILURES = 100


class Failure(Struct, frozen=True):
    """One error with which a command ended, as it is reported to hook commands and metrics.

    `kind` is one of the error categories that `bkctl.errors` defines.
    """

    kind: str
    message: str


class CommandOutcome(Struct, frozen=True):
    """The outcome of a command other than backup, as it is reported to hook commands and metrics.

    command  the name of the bkctl command
    status   ok, damaged, failed or cancelled
    name     the backup's name, if the command concerned one backup
    files    the number of files processed
    size     the number of bytes processed
    result   the document that `--json` prints, or None if the command ended before producing it
    gauges   the values of the command's own metrics, by their names without the prefix
    findings the number of findings of each kind that the command checked
    """

    command: str
    status: str
    name: str = ""
    errors: tuple[Failure, ...] = ()
    files: int = 0
    size: int = 0
    seconds: float = 0.0
    result: object = None
    gauges: dict[str, float] = {}
    findings: dict[str, int] = {}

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
