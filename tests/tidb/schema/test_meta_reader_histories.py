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
from tests.tidb.made import WRITE_REORG, MadeTidb, index, number, partitioned, row_key
from tests.tidb.stores import START_TS, check_archive, pairs_of

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]

ROUNDS = rounds(1, soak=40)
MOMENTS, STEPS = 3, 12


class Life:
    """Applies a random operation to a fake TiDB's tables at each `step`."""

    def __init__(self, tidb: MadeTidb, rng: random.Random) -> None:
        self.tidb, self.rng = tidb, rng

    def step(self) -> None:
        tables = [key for key in self.tidb.now.tables if key[0] != "mysql"]
        acts = [self.create, self.create, self.fill, self.fill, self.fill, self.database]
        if tables:
            acts += [self.drop, self.truncate, self.rename, self.add_index]
        self.rng.choice(acts)()

    def pick(self) -> tuple[str, str]:
        return self.rng.choice([key for key in self.tidb.now.tables if key[0] != "mysql"])

    def create(self) -> None:
        databases = [name for name in self.tidb.now.databases if name != "mysql"]
        ids = [self.tidb.new_id() for _ in range(self.rng.choice((0, 0, 3)))]
        states = [self.rng.choice((5, 5, WRITE_REORG)) for _ in range(self.rng.randint(0, 3))]
        self.tidb.create_table(
            self.rng.choice(databases),
            f"T{self.tidb.new_id()}",
            partition=partitioned(ids) if ids else None,
            index_info=[index(n, f"i{n}", state) for n, state in enumerate(states, 1)] or None,
        )

    def fill(self) -> None:
        tables = [info for (name, _), info in self.tidb.now.tables.items() if name != "mysql"]
        for info in self.rng.sample(tables, min(len(tables), 3)):
            ids = [each["id"] for each in (info["partition"] or {}).get("definitions", ())]
            indexes = tuple(each["id"] for each in info["index_info"] or ())
            for _ in range(self.rng.randint(1, 40)):
                value = self.rng.randbytes(self.rng.choice((3, 30, 400)))
                handle = self.rng.randint(-20, 20)
                self.tidb.insert(self.rng.choice(ids or [info["id"]]), handle, value, indexes)

    def database(self) -> None:
        if len(self.tidb.now.databases) > 4:
            self.tidb.drop_database(list(self.tidb.now.databases)[-1])
        else:
            self.tidb.create_database(f"db{self.tidb.new_id()}")

    def drop(self) -> None:
        self.tidb.drop_table(*self.pick())

    def truncate(self) -> None:
        database, name = self.pick()
        info = self.tidb.now.tables[database, name]
        self.tidb.drop_table(database, name)
        self.tidb.write_table(database, {**info, "id": self.tidb.new_id(), "partition": None})

    def rename(self) -> None:
        database, name = self.pick()
        info = self.tidb.now.tables.pop((database, name))
        new = f"N{self.tidb.new_id()}"
        self.tidb.write_table(database, {**info, "name": {"O": new, "L": new.lower()}})

    def add_index(self) -> None:
        database, name = self.pick()
        info = self.tidb.now.tables[database, name]
        indexes = info["index_info"] or []
        added = index(len(indexes) + 1, f"i{len(indexes) + 1}")
        self.tidb.write_table(database, {**info, "index_info": [*indexes, added]})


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
