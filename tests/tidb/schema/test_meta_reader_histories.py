"""Compares backups of created, altered and dropped tables with a model, at many timestamps."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from bkctl.backup.publish import br_schemas as schemas
from examples.tikv_store import TikvStore
from tests.maintain.merge.chains import merged
from tests.support.soak import rounds
from tests.support.take_backup import backup
from tests.support.tidb.schema_histories import Life
from tests.tidb.made import MadeTidb, number, row_key
from tests.tidb.stores import START_TS, check_archive, pairs_of

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

ROUNDS = rounds(1, soak=40)
MOMENTS, STEPS = 3, 12


@pytest.mark.parametrize("seed", range(ROUNDS))
def test_backups_at_every_timestamp_have_the_schemas_br_expects(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    repository = tmp_path / "repository"
    # In every other round all of it is in objects of its own.
    monkeypatch.setattr(
        schemas.describe_tables, "__kwdefaults__", {"limit": 50 if seed % 2 else 1 << 20}
    )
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
        store.write_region_map(tmp_path / "store.regions.json")
    options = {"sst_max_size": rng.choice((2000, 1 << 20)), "jobs": 1}
    for name, end_ts in zip(("one", "two", "three"), moments, strict=True):
        backup(tmp_path / "store", repository, name=name, end_ts=end_ts, **options)
        archive = check_archive(repository, name, tidb.at(end_ts))
        assert bool(archive.meta.schemas) != bool(archive.meta.schema_index.meta_files)
        assert bool(archive.meta.schemas) != bool(seed % 2)
    chain = tmp_path / "chain"
    backup(tmp_path / "store", chain, name="base", end_ts=moments[0], **options)
    for name, end_ts in zip(("next", "last"), moments[1:], strict=True):
        backup(tmp_path / "store", chain, name=name, end_ts=end_ts, incremental=True, **options)
    result = merged(chain, name="merged")
    assert result.report is not None
    assert result.report.notes == ()
    check_archive(chain, "merged", tidb.at(moments[-1]))
    assert pairs_of(chain, "merged") == pairs_of(repository, "three")
