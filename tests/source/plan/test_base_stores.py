"""Test that an incremental backup reads each Region from the store that its base read it from."""

import pytest

from bkctl.source.plan import build_plan as base_stores
from bkctl.store.open_store import SourceOptions
from tests.cluster.stores import write_rocksdb
from tests.support.backup_schedule import chain_shows
from tests.support.inline_execution import at_once
from tests.support.raft.rounds import play
from tests.support.soak import some
from tests.support.take_backup import backup, whole

__all__ = ["at_once"]

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]


@pytest.mark.parametrize("seed", some(3, soak=(0, 8, 10)))
def test_regions_return_to_identical_replicas_of_the_base(seed, tmp_path, monkeypatch):
    played = play(seed, tmp_path)
    paths, end_ts = [write_rocksdb(left) for left in played.lefts], played.cluster.ts

    def back_up(repository, stores, ts):
        report = backup(
            stores[0],
            tmp_path / repository,
            load_regions=whole,
            others=tuple(map(SourceOptions, stores[1:])),
            selects_replicas=True,
            allow_gaps=True,
            incremental=True,
            end_ts=ts,
            name=str(ts),
        )
        assert report.status == "ok"
        return {each.region_id: each for each in report.replicas}

    base = back_up("chain", paths, end_ts)
    moved, full = (back_up(name, paths[::-1], end_ts + 1) for name in ("chain", "full"))
    changed = {region for region in full if moved[region].store_id != full[region].store_id}
    assert changed or seed != 3
    for region in changed:
        assert moved[region].store_id == base[region].store_id
        assert moved[region].last_index == full[region].last_index
    if changed:
        assert chain_shows(tmp_path / "chain") == chain_shows(tmp_path / "full")
        monkeypatch.setattr(base_stores, "is_identical", lambda *_: False)
        assert back_up("chain", paths[::-1], end_ts + 2) == full
