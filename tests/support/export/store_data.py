"""The Regions and pairs of the stores that exports read."""

from __future__ import annotations

PAIRS = ("tikv", "pairs")
REGIONS = [(2, b"", b"", 5)]
