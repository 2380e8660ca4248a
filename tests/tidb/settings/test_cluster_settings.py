"""A stored setting in a newer format is refused with its format version."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from bkctl.errors import CorruptionError
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.settings.cluster_settings import read_cluster_settings
from tests.tidb.made import meta_key


def records(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    if start <= (key := meta_key(b"Policies", b"Policy:7")) < end:
        yield key, b"\x01{}"


def test_an_unknown_format_version_is_named() -> None:
    (problem,) = read_cluster_settings(records).problems
    assert "format version 1 (bkctl supports 0)" in problem
    with pytest.raises(CorruptionError, match=r"format version 1 \(bkctl supports 0\)"):
        list(SchemaReader(records).policies())
