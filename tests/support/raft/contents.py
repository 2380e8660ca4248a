"""Read the contents of a store after a Raft log replay."""

from __future__ import annotations

from pathlib import Path

from rocksdict import Rdict

from tests.raft.raft_apply.apply_local import open_kv


def read(path: Path) -> dict[str, dict[bytes, bytes]]:
    db, families = open_kv(path)
    found = {name: _pairs(family) for name, family in families.items()}
    families.clear()
    db.close()
    return found


def _pairs(family: Rdict) -> dict[bytes, bytes]:
    found = {}
    for key, value in family.items():
        assert isinstance(key, bytes)
        found[key] = value
    return found
