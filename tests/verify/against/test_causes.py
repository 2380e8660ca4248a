"""Tests looking up a store's MVCC versions of keys in order, for sparse and dense key sets."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from bkctl.mvcc.format.keys import DATA_END, MAX_TS, TS_SIZE, versioned_key
from bkctl.store.db.database import Database
from bkctl.verify.against.compare_chain import Histories
from examples.tikv_store import TikvStore

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("share", [0.001, 0.05, 1])
def test_all_versions_of_a_key_are_found_and_no_others(share: float, tmp_path: Path) -> None:
    rng = random.Random(1)
    keys = [b"%06d" % number for number in range(12_000)]
    versions = {
        key: sorted(rng.sample(range(1, 99), rng.choice((1, 1, 3))), reverse=True)
        for key in keys
        if rng.random() < 0.9
    }
    versions[keys[6_000]] = list(range(20_000, 0, -1))
    with TikvStore(tmp_path / "store") as store:
        with store.batched():
            for key, timestamps in versions.items():
                for ts in timestamps:
                    store.write_record(key, ts, b"%d" % ts)
        store.flush()
    database = Database(store.path, store.path)
    histories = Histories(database, "write", DATA_END)
    asked = [key for key in keys if rng.random() < share or key == keys[6_000]]
    for key in [*asked, b"behind", b"far behind"]:
        found = list(histories.of(versioned_key(key, MAX_TS)[:-TS_SIZE]))
        assert found == [(ts, b"%d" % ts) for ts in versions.get(key, [])]
    del histories
    database.close()
