"""Define the verification levels, in a separate module that is cheap to import."""

from __future__ import annotations

from enum import StrEnum


class Level(StrEnum):
    """How thoroughly a backup is verified; each level includes the checks of those before it."""

    SIZE = "size"
    SHA256 = "sha256"
    DEEP = "deep"
    ROWS = "rows"
