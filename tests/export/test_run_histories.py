"""Tests exports at many timestamps of a random table history, from backups and from the store."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from examples.tikv_store import TikvStore
from tests.export.exported import export, tables_at, tables_in
from tests.support.soak import rounds
from tests.support.take_backup import backup
from tests.support.tidb.schema_histories import Life
from tests.tidb.made import MadeTidb, number, row_key
from tests.tidb.stores import START_TS

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("one_process")]

ROUNDS = rounds(1, soak=40)
MOMENTS, STEPS = rounds(2, soak=3), 12


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_export_has_exactly_the_rows_visible_at_its_timestamp(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    with TikvStore(tmp_path / "store") as store:
        tidb = MadeTidb(store, START_TS, clustered=rng.random() < 0.5)
        life = Life(tidb, rng)
        moments = []
        for _ in range(MOMENTS):
            with store.batched():
                for _ in range(STEPS):
                    life.step()
            moments.append(tidb.mark())
        cuts = sorted({row_key(rng.randint(100, tidb.next_id), number(n - 3)) for n in range(5)})
        bounds = [b"", *cuts, b""]
        store.set_regions(
            [(2 + 4 * n, *bounds[n : n + 2], 5) for n in range(len(bounds) - 1)]  # type: ignore[misc]
        )
    repository, start_ts = tmp_path / "repository", 0
    for name, end_ts in zip(("one", "two", "three"), moments, strict=False):
        backup(tmp_path / "store", repository, name=name, start_ts=start_ts, end_ts=end_ts)
        start_ts = end_ts
        wanted = tables_at(tidb.at(end_ts))
        export(tmp_path / f"of-{name}", name, "--storage", repository)
        assert tables_in(tmp_path / f"of-{name}") == wanted
        export(tmp_path / f"at-{name}", "--db", tmp_path / "store", "--at", end_ts)
        assert tables_in(tmp_path / f"at-{name}") == wanted
