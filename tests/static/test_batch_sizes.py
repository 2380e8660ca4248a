"""The list of batch sizes that the tests shrink matches the source."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import bkctl
from tests.support.small_batches.sizes import KEPT, LEAST

PACKAGE = Path(bkctl.__path__[0])
LISTS = "tests/support/small_batches/sizes.py"
OTHERS = {"bench", "clients", "commands", "process", "remote", "storage", "ui"}
"""Packages whose new constants need not be listed, because they do not cut a store's records."""

_NUMBER = re.compile(r"^(_?[A-Z][A-Z0-9_]*)(?:: \S+)? = (?:\(*\d|\w+ (?:[-+*]|//|<<|>>) )", re.M)
_LIKE_A_SIZE = re.compile(
    "BATCH|CHUNK|PIECE|PORTION|WINDOW|AT_A_TIME|AT_ONCE|FEW|TAKEN|_(BYTES|ROWS|RECORDS|KEYS|BLOCKS)$"
)
_LIKE_A_LIMIT = re.compile("^_?MAX_.*BYTES$|SECONDS")


@cache
def numbers() -> set[str]:
    """Return the full names of the modules' numeric constants."""
    return {
        ".".join([*path.relative_to(PACKAGE.parent).with_suffix("").parts, name])
        for path in PACKAGE.rglob("*.py")
        for name in _NUMBER.findall(path.read_text())
    }


def test_each_listed_constant_exists() -> None:
    gone = sorted((LEAST.keys() | KEPT) - numbers())
    assert not gone, f"rename or remove these in {LISTS}: {gone}"
    assert not LEAST.keys() & KEPT


def test_each_constant_that_is_named_like_a_batch_size_is_listed() -> None:
    new = []
    for full_name in sorted(numbers() - LEAST.keys() - KEPT):
        _, package, *_, name = full_name.split(".")
        if package not in OTHERS and _LIKE_A_SIZE.search(name) and not _LIKE_A_LIMIT.search(name):
            new.append(full_name)
    assert not new, (
        f"add these to _SHRUNK in {LISTS}, or to _KEPT if they are no batch sizes: {new}"
    )
