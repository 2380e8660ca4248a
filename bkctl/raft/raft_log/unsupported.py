"""Defines the error for a Raft log in a format that bkctl does not know.

Such a log is never treated as corrupt or as ending early, because it may hold acknowledged writes.
"""

from __future__ import annotations

from bkctl.errors import SourceError

MAX_PLAUSIBLE = 15
"""The greatest version or type number without a checksum that counts as newer and not corrupt."""


class UnsupportedLogError(SourceError):
    """The Raft log uses a format or a command that bkctl does not support."""

    def at(self, where: object) -> UnsupportedLogError:
        """Return the error with its location `where` and the remedy added to the message."""
        return UnsupportedLogError(
            f"{where}: {self}",
            remedy="use a bkctl release that supports this version of TiKV, or read only the KV "
            "store with --raft-log ignore",
        )


def unknown_number(what: str, number: int, supported: str) -> UnsupportedLogError:
    """Return the error for a version or type `number` that a newer TiKV may have introduced."""
    return UnsupportedLogError(f"{what} {number} is not supported (bkctl supports {supported})")
