"""Give a store a Raft log."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import rocksdict

from tests.cluster.stores import write_rocksdb
from tests.support.raft.replicas import VOTERS, left_of, region_of


def with_raft_log(made: Path, end_key: bytes = b"") -> Path:
    """Return a data directory with the records of `made`, which is its Region's only voter."""
    region = replace(region_of(VOTERS[0]), end=end_key)
    left = left_of(made.with_name("left"), 1, region, [(6, None)], commit=6)
    db = rocksdict.Rdict(
        str(made), rocksdict.Options(raw_mode=True), access_type=rocksdict.AccessType.read_only()
    )
    for family in ("write", "default"):
        records = db.get_column_family(family).items()
        left.records.update({(family, key): value for key, value in records if key[:1] == b"z"})
    write_rocksdb(left)
    return left.folder
