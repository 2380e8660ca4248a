"""Check that a store has the required column families."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from bkctl.errors import SourceError

BLOB_FAMILY = "default"
"""The only column family for which TiKV enables Titan, which stores values in blob files."""
_ADVICE = {
    "write": "to back up a RawKV store, use --raw",
    "raft": "to read a store without Region metadata, use --region-map none",
}


def require_families(source: Path, found: Sequence[str], families: Sequence[str]) -> None:
    """Raise SourceError, naming the missing ones, unless a store has all required column families.

    `source` is the store's path for the message, `found` lists the store's column families, and
    `families` lists the required ones.
    """
    missing = [name for name in families if name not in found]
    if missing:
        advice = next((f" ({_ADVICE[name]})" for name in missing if name in _ADVICE), "")
        raise SourceError(
            f"{source}: the store has no column family {', '.join(missing)}; it has "
            f"{', '.join(sorted(found))}{advice}"
        )
