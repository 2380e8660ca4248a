"""Single partitions are restored and exported, and a dropped table is found in older backups."""

import random
import re
import shlex
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from bkctl.restore.tidb.objects.select_tables import ChosenTable
from bkctl.restore.tidb.put_back import PutBack
from bkctl.storage.local import LocalStorage
from bkctl.tidb.schema.ddl import RANGE
from bkctl.tidb.schema.table_info import Name, Partition, PartitionDefinition, Table, read_model
from tests.sql_forms.watch import note
from tests.support.console import bkctl
from tests.support.fake_cluster.sql import SqlProblem
from tests.support.inline_execution import inline
from tests.support.restore.tables import Made, in_use, restore
from tests.support.take_backup import backup
from tests.tidb.made import column, number, partitioned, row_key, row_v2, table_info
from tests.tidb.stores import opened

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once", "one_process")]
ONE = ("--filter", "shop.days", "--partition", "P7")
COPY = ("--rename", "shop.days=old.days")


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """Back up 100 equal partitions on Monday, and the database without them on Tuesday."""
    folder, draw = tmp_path_factory.mktemp("partitions"), random.Random(1)
    store, tidb = opened(folder / "store")
    with store:
        tidb.create_database("shop")
        ids = [tidb.new_id() for _ in range(100)]
        table = tidb.create_table("shop", "days", partition=partitioned(ids))
        for handle in range(500):
            value = draw.randbytes(8000).hex().encode()
            tidb.put(row_key(ids[handle % 100], number(handle)), row_v2({2: value}))
        monday = tidb.mark()
        tidb.drop_table("shop", "days")
        tuesday = tidb.mark()
    with inline():
        backup(folder / "store", folder / "backups", end_ts=monday, name="monday")
        backup(
            folder / "store", folder / "backups", start_ts=monday, end_ts=tuesday, name="tuesday"
        )
    return Made(folder / "backups", [table])


def test_one_partition_is_read_into_a_copy(made, tmp_path, monkeypatch):
    files, plain = set(), LocalStorage.open
    monkeypatch.setattr(
        LocalStorage, "open", lambda self, name: files.add(name) or plain(self, name)
    )
    with in_use(made, tmp_path) as (cluster, _, sql):
        advice = restore(made, cluster, sql, "monday", *ONE, "--replace").stderr
        assert ("--rename shop.days=" in advice, "--replace" in advice) == (True, False)
        done = restore(made, cluster, sql, "monday", *ONE, *COPY, "--verify", "--json")
    assert (done.code, done.document["pairs_read_back"]) == (0, 5), done.stderr
    assert done.document["tables"][0]["rows"] == 5
    sizes = {f"monday/{e.name}": e.stat().st_size for e in made.repository.glob("monday/*.sst")}
    assert 0 < sum(sizes.get(name, 0) for name in files) < 0.03 * sum(sizes.values())


def test_withheld_statements_need_attention(made, tmp_path, monkeypatch):
    monkeypatch.setattr(PutBack, "_fits_zone", lambda self: False)
    with in_use(made, tmp_path) as (cluster, _, sql):
        assert restore(made, cluster, sql, "monday", "--filter", "shop.days").code == 0
        done = restore(made, cluster, sql, "monday", *ONE, *COPY, "--json")
    assert (done.code, done.document["statements"]) == (8, []), done.stderr


def test_the_advised_command_exports_the_partition_of_a_dropped_table(made, tmp_path):
    done = bkctl(
        "export", "--storage", made.repository, *ONE, "--format", "csv", "--to", tmp_path / "to"
    )
    command = shlex.split(done.stderr.partition("run: bkctl ")[2])
    assert (done.code, "--before-drop" in command) == (2, True)
    assert "The newest backup that has it is monday" in done.stderr
    assert bkctl(*command).code == 0
    lines = [line for e in (tmp_path / "to").glob("*.csv") for line in e.read_text().splitlines()]
    assert [line.split(",")[0] for line in lines[1:]] == ["7", "107", "207", "307", "407"]


def test_a_partition_that_no_backup_has_is_named(made, tmp_path):
    done = bkctl(
        "export",
        "monday",
        "--storage",
        made.repository,
        *ONE[:3],
        "p7, px",
        "--to",
        tmp_path / "to",
    )
    assert (done.code, "no partition 'px'" in done.stderr) == (2, True)


def ranged(*bounds):
    parts = [PartitionDefinition(n, Name(f"p{n}"), [str(n)]) for n in bounds]
    return Table(1, Name("t"), partition=Partition(RANGE, "`a`", enable=True, definitions=parts))


@pytest.mark.parametrize(
    ("live", "expected"),
    [
        ((9, 20, 100), []),
        ((9,), ["PARTITION", "20"]),
        ((9, 100), []),
        ((5, 15, 200, 300), []),
    ],
)
def test_a_dropped_partition_is_added_only_if_no_other_has_its_values(live, expected):
    copy = ChosenTable(("a", "t"), ("a", "u"), {}, ranged(9, 20, 100), partition_ids=(20,))
    put_back = PutBack(None, copy, "", ranged(*live), is_same_cluster=True)
    changes = "".join(put_back._missing_partitions())
    assert re.findall(r"^\w+|(?<=THAN \()\d+", changes) == expected


def put_back_of(*columns, is_same_cluster=False, answer=lambda statement: []):
    """Plan for a copy and a live table that have the same IDs, and these columns."""
    more = {"index_info": [], "pk_is_handle": False, "partition": partitioned([101, 102])}
    old, live = (read_model(table_info(100, "t", cols=each, **more), "t") for each in columns)
    copy = ChosenTable(("d", "t"), ("d", "u"), {}, old, partition_ids=(102,))
    sql = SimpleNamespace(rows=lambda statement: note(statement) or answer(statement))
    return PutBack(sql, copy, "`d`.`u`", live, is_same_cluster=is_same_cluster)


def put_back_sql(*columns, **options):
    note(sql := "; ".join(put_back_of(*columns, **options).statements()))
    return sql


@pytest.mark.parametrize(
    ("live", "is_doubled"),
    [
        ([], False),
        ([(7, "new"), (8, "row 1")], False),
        ([(7, "updated"), (7, "row 2999")], True),
        ([(7, None)], True),
        ([(7, "")], False),
        ([*[(7, "newer")] * 2000, (7, "row 1")], True),
        ([(None, "first")], True),
        ([*[(6, "of a merged partition")] * 2000, (7, "row 1")], True),
    ],
)
def test_no_statements_double_the_rows_that_another_cluster_still_has(live, is_doubled):
    copy = [(7, None), (None, "first"), *((7, f"row {n}") for n in range(3000))]
    columns = [column(1, "id"), column(2, "a")]
    with closing(sqlite3.connect(":memory:")) as db:
        for name, rows in ("t_P0", copy), ("t_P1", live), ("u_P1", copy):
            db.execute(f"CREATE TABLE {name} (id, a)")
            db.executemany(f"INSERT INTO {name} VALUES (?, ?)", rows)

        def answer(statement):
            statement = re.sub(r"`d`.`(\w)` PARTITION \(`(\w+)`\)", r"\1_\2", statement)
            return db.execute(statement.replace("LOW_PRIORITY", "").replace("<=>", "IS")).fetchall()

        put_back = put_back_of(columns, columns, answer=answer)
        assert bool(put_back.statements()) != is_doubled
    (note,) = put_back.notes
    assert ("still has rows" if is_doubled else "No live row equals") in note


@pytest.mark.parametrize(
    ("old", "live", "condition"),
    [
        ((0, 15), (0, 15), "COALESCE(l.`a`, '') = COALESCE(c.`a`, '') AND l.`a` <=> c.`a`"),
        ((1, 3), (0, 8), "l.`a` = c.`a`"),
        ((0, 3), (0, 246), "l.`a` <=> c.`a`"),  # 1 and 1.00 are equal, but not as text.
    ],
)
def test_the_search_for_shared_rows_gives_tidb_a_key_for_its_hash_join(old, live, condition):
    queries = []
    columns = ([column(1, "a", *each)] for each in (old, live))
    put_back_of(*columns, answer=lambda query: queries.append(query) or [(1,)]).statements()
    assert queries[0].endswith(f" ON {condition} LIMIT 1")


def test_all_partitions_are_compared_if_one_may_have_taken_over_the_rows():
    queries = []
    copy = ChosenTable(("a", "t"), ("a", "u"), {}, ranged(9, 20, 100), partition_ids=(20,))
    sql = SimpleNamespace(rows=lambda query: queries.append(query) or [(1,)])
    assert not PutBack(sql, copy, "u", ranged(9, 100), is_same_cluster=True)._doubles_no_rows()
    assert "FROM `a`.`t` WHERE" in queries[0]
    note(queries[0])


def test_equal_ids_in_another_cluster_match_neither_columns_nor_rows():
    old, live = [column(2, "a"), column(1, "b")], [column(1, "a"), column(2, "b")]
    assert "(`a`, `b`) SELECT `a`, `b` FROM `d`.`u` ON DUPLICATE" in put_back_sql(old, live)
    renamed = put_back_sql(old, live, is_same_cluster=True)
    assert "SELECT `d`.`u`.`b`, `d`.`u`.`a` FROM `d`.`u` PARTITION (`P1`) LEFT JOIN" in renamed


def test_a_new_stored_generated_column_is_computed_in_strict_mode():
    stored = column(2, "g") | {"generated_expr_string": "`a`", "generated_stored": True}
    live = [column(1, "a"), stored]
    assert ["STRICT" in put_back_sql(old, live) for old in (live[:1], live)] == [True, False]


@pytest.mark.parametrize(
    ("grant", "lacks"),
    [
        ("ALL PRIVILEGES ON *.*", ""),
        ("SELECT,INSERT,CREATE,DROP,ALTER ON `sh%`.*", ""),
        ("SELECT,INSERT,CREATE,DROP ON shop.*", "ALTER"),
        ("ALL PRIVILEGES ON `sho\\_`.*", "ALTER, CREATE, DROP, INSERT, SELECT"),
    ],
)
def test_privileges_are_checked_first(made, tmp_path, grant, lacks):
    with in_use(made, tmp_path) as (cluster, tidb, sql):
        grants = [(f"GRANT {grant} TO 'dba'@'%'",)]
        sql.answer = lambda statement: (
            grants if statement == "SHOW GRANTS" else tidb.answer(statement)
        )
        done = restore(made, cluster, sql, "monday", "--dry-run", "--update", "--ssh-user", "dba")
    assert done.code == (2 if lacks else 0)
    assert (f"privileges {lacks} ON `shop`.*" if lacks else "users and grants") in done.stderr
    assert set(re.findall(r"(\S+) has no effect", done.stderr)) == {"--update", "--ssh-user"}


def test_a_server_that_shows_no_grants_gets_the_tables(made, tmp_path):
    def answer(statement):
        if statement == "SHOW GRANTS":
            raise SqlProblem(1141, "There is no such grant")
        return tidb.answer(statement)

    with in_use(made, tmp_path) as (cluster, tidb, sql):
        sql.answer = answer
        done = restore(made, cluster, sql, "monday", *ONE, *COPY)
    assert (done.code, "assumed to suffice" in done.stderr) == (0, True)
