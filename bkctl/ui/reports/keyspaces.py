"""Show the API V2 keyspaces of a backup or a restore."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import asdict

from bkctl.regions.keyspace import Keyspace
from bkctl.ui.terminal.output import Page

_MAX_SHOWN = 50


def keyspace_fields(keyspaces: Sequence[Keyspace]) -> dict[str, object]:
    """Return the JSON field `keyspaces`, unless it is empty."""
    return {"keyspaces": list(map(asdict, keyspaces))} if keyspaces else {}


def print_keyspaces(page: Page, keyspaces: Sequence[Keyspace]) -> None:
    """Print the name and ID of each keyspace."""
    for each in page.limited(keyspaces, _MAX_SHOWN, "keyspace"):
        page.line(f"  keyspace {each}")
