"""Test what a backup of three stores reports, depending on which are running and which are read."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.raft.stores import open_stores
from bkctl.source.plan.absent_stores import describe_absent_stores
from bkctl.source.plan.settled_regions import running_quorums
from bkctl.store.open_store import SourceOptions
from tests.support.real_stores import unpack


@pytest.mark.thorough
def test_running_quorums_and_absent_stores(tmp_path: Path) -> None:
    paths = unpack("txn-three", tmp_path)
    with open_stores([SourceOptions(path) for path in paths], selects_replicas=True) as stores:
        choices, ids = stores.choices, [source.ident.store_id for source in stores.sources]
    assert choices
    assert running_quorums(choices, ids[:2]) == set(choices)
    assert running_quorums(choices, ids[:1]) == set()
    assert describe_absent_stores(choices, ids) == ()
    (note,) = describe_absent_stores(choices, ids[:2])
    assert note.startswith(f"store {ids[2]} was not read")
