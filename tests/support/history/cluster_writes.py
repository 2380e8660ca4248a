"""Write changes into a fake cluster."""

from __future__ import annotations

from collections.abc import Iterable

from bkctl.history.model import KeyHistory, Version


def written(histories: Iterable[KeyHistory]) -> list[tuple[bytes, bytes | None, list[Version]]]:
    """Return the histories, without those of the keys that were only locked."""
    found = [(each.key, each.before, list(each.versions)) for each in histories]
    return [each for each in found if not all(version.is_lock for version in each[2])]
