"""Keeps a run within the time of CI.

If `BKCTL_TEST_DEADLINE` is a Unix time, all quick tests run first. The thorough tests follow until
the deadline, and the rest is skipped with that reason. `BKCTL_TEST_ROTATION` selects the file with
which they begin, so that other tests are left out for another commit.
"""

from __future__ import annotations

import os
import time
import zlib

import pytest


def reorder(items: list[pytest.Item]) -> None:
    if _deadline() is None:
        return
    quick = [item for item in items if not _is_thorough(item)]
    thorough = [item for item in items if _is_thorough(item)]
    files = list(dict.fromkeys(item.path for item in thorough))
    first = zlib.crc32(os.environ.get("BKCTL_TEST_ROTATION", "").encode())
    place = {path: (number - first) % len(files) for number, path in enumerate(files)}
    items[:] = quick + sorted(thorough, key=lambda item: place[item.path])


def skip_if_late(item: pytest.Item) -> None:
    deadline = _deadline()
    if deadline is not None and _is_thorough(item) and time.time() > deadline:
        pytest.skip("the time of CI is used up; make check runs this test")


def _deadline() -> float | None:
    text = os.environ.get("BKCTL_TEST_DEADLINE")
    return float(text) if text else None


def _is_thorough(item: pytest.Item) -> bool:
    return item.get_closest_marker("thorough") is not None
