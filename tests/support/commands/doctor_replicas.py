"""Build replicas for the doctor to examine."""

from __future__ import annotations

from pathlib import Path

from tests.support.crashed_stores import Log, made, write

KEYS = [b"a", b"b", b"c"]


def replicas(*numbers: int) -> list[Path]:
    """Create stores of a cluster of three, with one Region."""
    log = Log([write(key, 1, b"value") for key in KEYS], len(KEYS))
    return [made(Path(f"tikv {number}").resolve(), log, number=number) for number in numbers]
