"""How a command ended that takes no backup, for those who watch over it."""

from __future__ import annotations

from msgspec import Struct

FAILURES_TOLD = 100


class Failure(Struct, frozen=True):
    """One thing that went wrong: a kind of `bkctl.errors`, and what to say."""

    kind: str
    message: str


class CommandOutcome(Struct, frozen=True):
    """What came of a run of `command`; `status` is ok, damaged, failed or cancelled.

    `name` is the backup's, if it was about one; `files` and `size` (bytes) are what was dealt with.
    `result` is what `--json` prints, None where the command did not get that far.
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
        """The document that a hook gets."""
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
