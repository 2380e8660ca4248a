"""Quote SQL identifiers. In a message, the backquotes are also how `--redact` finds a name."""

from __future__ import annotations


def quoted(*names: str) -> str:
    """Return the names as backquoted SQL identifiers, joined with dots."""
    return ".".join("`" + name.replace("`", "``") + "`" for name in names)
