"""A cluster in which `restore --tidb` can be interrupted and resumed."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.console import Outcome, bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.sql import Rows, SqlProblem, SqlServer
from tests.support.inline_execution import inline
from tests.support.restore.tables import Made
from tests.support.take_backup import backup
from tests.tidb.living import LivingTidb
from tests.tidb.made import (
    Json,
    index,
    name_of,
    number,
    partitioned,
    row_key,
    sequence_info,
)
from tests.tidb.stores import opened

ROWS = 12
ORDERS = ("--filter", "shop.orders")


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Made:
    """Back up a table of three slices, one whose index is rebuilt, a sequence and a view."""
    folder = tmp_path_factory.mktemp("tables")
    store, tidb = opened(folder / "store")
    with store:
        tidb.create_database("shop")
        columns = {"cols": [name_of("id")], "ref_cols": [name_of("id")]}
        key = {"fk_name": name_of("fk"), "ref_table": name_of("by_id"), "version": 1, **columns}
        own = {"index_info": [index(1, "iv")], "fk_info": [key]}
        # It has lost a column, so TiDB checks it.
        orders = tidb.create_table("shop", "orders", max_col_id=3, **own)
        parts = partitioned([tidb.new_id(), tidb.new_id()])
        rebuilt = index(1, "everywhere", is_global=True) | {"global_index_version": 1}
        by_id = tidb.create_table("shop", "by_id", partition=parts, index_info=[rebuilt])
        ids = tidb.create_table("shop", "ids", sequence=sequence_info(), cols=[])
        view = tidb.create_table("shop", "v", view={"view_select": "SELECT 1"})
        tidb.count("shop", "SID", ids["id"], 40)
        for handle in range(ROWS):
            tidb.insert(orders["id"], handle, b"v%d" % handle * 100, (1,))
            tidb.insert(parts["definitions"][handle % 2]["id"], handle, b"p")
        cuts = [b"", *(row_key(orders["id"], number(handle)) for handle in (0, 4, 8)), b""]
        store.set_regions([(2 + i, cuts[i], cuts[i + 1], 1) for i in range(len(cuts) - 1)])
        store.write_region_map(folder / "store.regions.json")
        ends = tidb.mark(), tidb.mark()
    with inline():
        backup(folder / "store", folder / "backups", end_ts=ends[0], name="all")
        shutil.copytree(folder / "backups", folder / "later")
        backup(folder / "store", folder / "later", end_ts=ends[1], name="newer")
    return Made(folder / "backups", [orders, by_id, ids, view])


class StrictTidb(LivingTidb):
    """Also changes indexes, foreign keys and views, and rejects what has been done before."""

    def _change(self, statement: str, names: Sequence[tuple[str, str]]) -> None:
        if statement.startswith("CREATE") and names and names[0] in self.tables:
            raise SqlProblem(1050, "Table already exists")
        if statement.startswith(("ALTER", "DROP", "RENAME")) and names[0] not in self.tables:
            raise SqlProblem(1146, "Table doesn't exist")
        super()._change(statement, names)
        if statement.startswith("CREATE ALGORITHM"):
            self._create_table(*names[0])
        elif statement.startswith("CREATE TABLE"):
            self.alter(names[0], fk_info=None)
        elif statement.startswith("ALTER TABLE"):
            self._alter(names[0], statement.split(" ", 3)[3])

    def _alter(self, table: tuple[str, str], change: str) -> None:
        info, name = self.tables[table], next(iter(re.findall("`(.*?)`", change)), "")
        indexes = {each["idx_name"]["O"]: each for each in info["index_info"] or ()}
        model = self._models[table[1].split("_restoring_")[0]]
        if change.startswith("ADD CONSTRAINT"):
            if info["fk_info"]:
                raise SqlProblem(1826, "Duplicate foreign key constraint name")
            self.alter(table, fk_info=model["fk_info"])
            return
        if change.startswith("ADD"):
            if name in indexes:
                raise SqlProblem(1061, "Duplicate key name")
            indexes[name] = model["index_info"][0] | {"id": self._new_id()}
        elif change.startswith(("DROP INDEX", "RENAME INDEX")):
            if name not in indexes:
                raise SqlProblem(1091, "Index doesn't exist")
            moved = indexes.pop(name)
            if change.startswith("RENAME"):
                indexes[change.split("`")[3]] = moved
        self.alter(table, index_info=[e | {"idx_name": name_of(n)} for n, e in indexes.items()])

    def alter(self, table: tuple[str, str], **fields: object) -> None:
        self._write(table[0], self.tables[table] | fields)


class Site:
    """A cluster with a TiDB, and restores into it."""

    def __init__(self, made: Made, folder: Path, cluster: Cluster, sql: SqlServer) -> None:
        self.repository, self.cluster, self.sql = made.repository, cluster, sql
        self.tidb = StrictTidb(cluster, made.models)
        self.checkpoints = folder / "checkpoints"
        sql.answer = self.tidb.answer

    def restore(self, *options: object) -> Outcome:
        target = ("--pd", self.cluster.pd_address, "--tidb", self.sql.address)
        own = ("--checkpoint-storage", self.checkpoints, "--region-size", "1B", "--jobs", 1)
        return bkctl("restore", "--storage", self.repository, *target, *own, "--json", *options)

    def interrupt(self, is_last: Callable[[str], bool], *options: object) -> Outcome:
        """Restore until a statement has run, and keep only what a killed process would store."""
        stored: dict[Path, bytes] = {}

        def answer(statement: str) -> Rows:
            rows = self.tidb.answer(statement)
            if is_last(statement):
                stored.update({e: e.read_bytes() for e in self.checkpoints.glob("*[0-9a-f]")})
                raise SqlProblem(9005, "Region is unavailable")
            return rows

        self.sql.answer = answer
        outcome = self.restore(*options)
        self.sql.answer = self.tidb.answer
        for path, content in stored.items():
            path.write_bytes(content)
        return outcome

    def load_orders(self) -> tuple[str, str]:
        """Interrupt the restore of one table after its load, and return its temporary name."""
        assert self.interrupt(lambda each: "ADMIN CHECK" in each, *ORDERS).code == 1
        (name,) = self.tidb.tables
        return name

    def tables(self) -> dict[tuple[str, str], object]:
        """Return the keys, values, indexes and foreign keys of each table, without its IDs."""
        contents = self.cluster.contents()

        def describe(info: Json) -> object:
            parts = (info["partition"] or {}).get("definitions", ())
            prefixes = [b"t" + number(each["id"]) for each in (info, *parts)]
            pairs = [{k[9:]: v for k, v in contents.items() if k[:9] == own} for own in prefixes]
            return pairs, [each["idx_name"] for each in info["index_info"] or ()], info["fk_info"]

        return {name: describe(info) for name, info in self.tidb.tables.items()}


@contextmanager
def running(made: Made, folder: Path) -> Iterator[Site]:
    opened(folder / "store-1")[0].close()
    with Cluster(folder, stores=1) as cluster, SqlServer(lambda statement: []) as sql:
        yield Site(made, folder, cluster, sql)


@pytest.fixture
def site(made: Made, tmp_path: Path) -> Iterator[Site]:
    with running(made, tmp_path) as site:
        yield site
