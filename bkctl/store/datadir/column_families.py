"""Check that a store has the required column families."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from bkctl.errors import SourceError

BLOB_FAMILY = "default"
"""The only column family for which TiKV enables Titan, which stores values in blob files."""


def require_families(source: Path, found: Sequence[str], families: Sequence[str]) -> None:
    """Check that a store has all the column families in `families`.

    `found` lists those that it has. Raise SourceError, naming the missing ones, if any is absent.
    """
    missing = [name for name in families if name not in found]
    if missing:
        raise SourceError(
            f"{source}: the store has no column family {', '.join(missing)}; it has "
            f"{', '.join(sorted(found))}"
            + (" (to back up a RawKV store, use --raw)" if "write" in missing else "")
        )
