"""Quote SQL identifiers."""

from __future__ import annotations


def quoted(*names: str) -> str:
    """Return the names as backquoted SQL identifiers, joined with dots."""
    return ".".join("`" + name.replace("`", "``") + "`" for name in names)
