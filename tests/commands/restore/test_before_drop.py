"""Test that --before-drop selects every row that a DROP or TRUNCATE has removed."""

import csv
import json
import shlex
from itertools import count
from pathlib import Path

import pytest

from bkctl.clients.pd import PdClient
from bkctl.errors import StorageError
from bkctl.export.sources.from_chain import ChainContents
from bkctl.history.sources.drops.request import DropRequest
from bkctl.repository.read.chain_reader import open_chain
from bkctl.storage.url import open_storage, parse_storage
from bkctl.tidb.tablecodec import TablePart, hash_range
from tests.support.br.archives import BrArchive, schema
from tests.support.br.log_writer import LogWriter
from tests.support.console import bkctl
from tests.support.handmade_backups import put
from tests.support.real_stores import real_backups, sql_moments
from tests.support.restore.interruptions import ORDERS, StrictTidb, made, site
from tests.tidb.made import name_of, number, row_key, row_v2, table_info

__all__ = ["made", "site"]
pytestmark = pytest.mark.usefixtures("one_process")

SECOND = 1000 << 18
DAY = 86_400 * SECOND
START = 440_000_000_000_000_000
DATABASE = json.loads(schema("shop").db)


def partitioned(table_id, name, **ids):
    definitions = [
        {"id": id, "name": name_of(each), "less_than": [str(id)]} for each, id in ids.items()
    ]
    partition = {"type": 1, "expr": "`id`", "enable": True, "definitions": definitions}
    return table_info(table_id, name) | {"partition": partition}


class Shop:
    """A cluster whose statements take TiDB's steps. It has a log, and backups by br."""

    def __init__(self, folder):
        self.folder, self.now, self.ids, self.jobs = folder, START, count(200), []
        self.log = LogWriter(folder / "log", START, 7).without_filter()
        self.tables, self.rows, self.runs = {}, {}, count()
        for table_id, name in ((100, "a"), (101, "b")):
            self.tables[name] = table_info(table_id, name) | {"index_info": None}
        self.tables["p"] = partitioned(110, "p", p1=111, p2=112) | {"index_info": None}
        for table_id in (100, 101, 111, 112):
            self.insert(table_id, f"old {table_id}")
        self.back_up("first")

    def tick(self):
        self.now += SECOND
        return self.now

    def insert(self, table_id, text):
        key, value, ts = (
            row_key(table_id, number(next(self.ids))),
            row_v2({2: text.encode()}),
            self.tick(),
        )
        self.log.put(key, value, ts - 1, ts)
        self.rows.setdefault(table_id, []).append(put(key, ts, value, ts - 1))

    def back_up(self, name):
        archive = BrArchive(self.folder / "repo" / name, end_version=self.tick())
        for table in self.tables.values():
            archive.meta.schemas.add(db=schema("shop").db, table=json.dumps(table).encode())
            for each in (table.get("partition") or {}).get("definitions") or [table]:
                part = TablePart(each["id"])
                if each["id"] in self.rows:
                    archive.add("write", self.rows[each["id"]], (part.prefix, part.end))
        archive.publish()

    def define(self, table_id, table):
        self.log.meta(b"DB:2", b"Table:%d" % table_id, table, self.tick())

    def job(self, kind, query, name, steps, arguments=None, late=None):
        """Run `steps`. A transaction on the ID `late` commits after the first one."""
        old = self.tables.get(name) or {"id": 0}
        job = {
            "id": next(self.ids),
            "type": kind,
            "state": 6,
            "query": query,
            "raw_args": arguments,
        }
        job |= {"schema_id": 2, "schema_name": "shop", "table_id": old["id"], "table_name": name}
        job |= {"start_ts": self.tick(), "real_start_ts": self.tick()}
        for position, step in enumerate(steps):
            step()
            if late and not position:
                self.insert(late, "late")
        table = self.tables.get(name, old) if name else None
        self.jobs.append(job | {"binlog": {"TableInfo": table, "FinishedTS": self.tick()}})
        self.log.job(job["id"], self.jobs[-1], self.tick())

    def drop(self, name, query="", late=None):
        table = self.tables[name]
        states = table | {"state": 2}, table | {"state": 1}, None
        steps = [lambda e=each: self.define(table["id"], e) for each in states]
        self.job(4, query or f"DROP TABLE {name}", name, steps, late=late)
        del self.tables[name]

    def create(self, name):
        self.tables[name] = table = table_info(next(self.ids), name) | {"index_info": None}
        self.job(3, "CREATE TABLE", name, [lambda: self.define(table["id"], table)])
        return table["id"]

    def replacing(self, name, new):
        def step():
            old, self.tables[name] = self.tables[name], new
            if old["id"] != new["id"]:
                self.log.meta(b"DB:2", b"Table:%d" % old["id"], None, self.now + SECOND)
            self.define(new["id"], new)

        return [step]

    def truncate(self, name, late=None):
        new = self.tables[name] | {"id": next(self.ids)}
        self.job(11, f"TRUNCATE {name}", name, self.replacing(name, new), late=late)
        return new["id"]

    def rename(self, name, new):
        self.job(
            14, "RENAME", name, self.replacing(name, self.tables[name] | {"name": name_of(new)})
        )
        self.tables[new] = self.tables.pop(name)

    def alter_partitions(self, kind, query, arguments, late=None, **ids):
        new = partitioned(110, "p", **ids) | {"index_info": None}
        self.job(kind, query, "p", self.replacing("p", new), arguments, late)

    def drop_database(self, late=None):
        def state(document):
            self.log.meta(b"DBs", b"DB:2", document, self.tick())

        steps = [lambda: state(DATABASE | {"state": 2}), lambda: state(None)]
        steps += [lambda e=each: self.define(e["id"], None) for each in self.tables.values()]
        ids = [each["id"] for each in self.tables.values()]
        self.job(
            2, "DROP DATABASE shop", "", steps, {"all_dropped_table_ids": [*ids, 111, 112]}, late
        )
        self.tables = {}

    def command(self, *words, log=True):
        self.log.finish(self.tick())
        source = ["--storage", self.folder / "repo", *["--log", self.folder / "log"] * log]
        return ["export", *source, "--to", self.folder / "out", "--jobs", 1, "--json", *words]

    def run(self, *command):
        outcome, out = bkctl(*command), Path(command[command.index("--to") + 1])
        files = (list(csv.reader(path.open()))[1:] for path in out.glob("*.csv"))
        rows = sorted(row[1] for own in files for row in own)
        if outcome.code in (0, 8):
            out.rename(self.folder / f"done-{next(self.runs)}")
        return outcome, rows

    def export(self, *words, log=True):
        return self.run(*self.command("--before-drop", *words, log=log))

    def follow(self, outcome):
        """Return the rows of each advised command."""
        assert outcome.code == 2, outcome.stderr
        parts = outcome.stderr.strip().split("run: bkctl ")[1:]
        return [self.run(*shlex.split(each.partition(" ; ")[0]))[1] for each in parts]


@pytest.fixture
def shop(tmp_path):
    return Shop(tmp_path)


@pytest.fixture
def cluster(shop, monkeypatch):
    """Let every search find the shop's jobs in its cluster."""

    def ask(request, jobs, cluster_id):
        jobs.read((json.dumps(each).encode() for each in shop.jobs), shop.now, "the cluster")
        return True

    monkeypatch.setattr(DropRequest, "ask_cluster", ask)


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("statement", ["drop", "truncate"])
def test_a_commit_after_the_first_step_is_kept(shop, statement):
    shop.insert(100, "new")
    if successor := getattr(shop, statement)("a", late=100):
        shop.insert(successor, "afterwards")
    outcome, rows = shop.export("--filter", "shop.a")
    assert (outcome.code, rows) == (0, ["late", "new", "old 100"]), outcome.stderr
    assert outcome.document["before_drop"]["seconds_between"] == 0
    assert "--before-drop" not in outcome.stderr


def test_a_dropped_database_after_an_earlier_drop(shop):
    shop.drop("b")
    shop.drop_database(late=100)
    outcome, rows = shop.export("--filter", "shop.*")
    assert rows == ["late", "old 100", "old 111", "old 112"], outcome.stderr
    assert [e["statement"] for e in outcome.document["before_drop"]["earlier"]] == ["DROP TABLE b"]
    assert shop.export("--filter", "shop.b")[1] == ["old 101"]


def test_one_statement_drops_its_tables_in_turn(shop):
    shop.drop("a", "DROP TABLE a, b")
    shop.insert(shop.create("a"), "afterwards")
    shop.insert(101, "between")
    shop.drop("b", "DROP TABLE a, b", late=101)
    outcome, rows = shop.export("--filter", "shop.a", "--filter", "shop.b")
    assert rows == ["between", "late", "old 100", "old 101"], outcome.stderr


@pytest.mark.parametrize("statement", ["drop", "truncate"])
def test_tables_of_different_statements_get_a_command_each(shop, statement):
    getattr(shop, statement)("a")
    shop.insert(101, "between")
    shop.drop("b")
    outcome, _ = shop.export("--filter", "shop.[ab]")
    assert shop.follow(outcome) == [["old 100"], ["between", "old 101"]]
    assert all(f"--to {shop.folder}/out-{each} " in outcome.stderr for each in (1, 2))


def test_the_newest_of_two_drops(shop):
    shop.drop("a")
    shop.insert(shop.create("a"), "second")
    outcome, rows = shop.export("--filter", "shop.a")
    assert (outcome.code, rows) == (8, ["old 100"])
    shop.drop("a")
    outcome, rows = shop.export("--filter", "shop.a")
    assert (outcome.code, rows) == (0, ["second"])


@pytest.mark.parametrize("log", [True, False])
@pytest.mark.parametrize(
    ("statement", "name", "code"),
    [("truncate", "shop.a", 8), ("drop", "shop.*", 8), ("drop", "shop.a", 0)],
)
def test_what_still_exists_may_have_been_dropped_later(shop, statement, name, code, log):
    getattr(shop, statement)("a")
    shop.back_up("second")
    outcome, rows = shop.export("--filter", name, log=log)
    assert (outcome.code, "old 100" in rows) == (code, True), outcome.stderr
    assert ("add the --pd" in outcome.stderr) == bool(code)


def test_a_backup_shows_the_name_in_use_after_the_log_has_stopped(shop):
    shop.drop("a")
    command = shop.command("--before-drop", "--filter", "shop.a")
    shop.create("a")
    shop.back_up("second")
    outcome, rows = shop.run(*command)
    assert (outcome.code, rows) == (8, ["old 100"]), outcome.stderr


@pytest.mark.parametrize("log", [True, False])
def test_a_dropped_partition_cannot_be_dropped_later(shop, log):
    shop.alter_partitions(20, "DROP PARTITION p1", [[111]], p2=112)
    shop.back_up("second")
    outcome, rows = shop.export("--filter", "shop.p", "--partition", "p1", log=log)
    assert (outcome.code, rows) == (0, ["old 111"]), outcome.stderr


def test_a_table_that_was_renamed_before_its_drop(shop):
    shop.rename("a", "c")
    shop.insert(100, "renamed")
    shop.drop("c")
    assert shop.follow(shop.export("--filter", "shop.a")[0]) == [["old 100", "renamed"]]


@pytest.mark.parametrize("arguments", [[[111]], {"old_partition_ids": [111]}])
def test_partitions(shop, arguments):
    shop.alter_partitions(23, "TRUNCATE PARTITION p1", arguments, late=111, p1=113, p2=112)
    shop.insert(112, "between")
    shop.alter_partitions(20, "DROP PARTITION p2", {"old_physical_tbl_ids": [112]}, p1=113)
    assert shop.export("--filter", "shop.p", "--partition", "p1")[1] == ["late", "old 111"]
    both, _ = shop.export("--filter", "shop.p", "--partition", "p1,p2")
    assert shop.follow(both) == [["late", "old 111"], ["between", "old 112"]]


def test_no_drop(shop):
    outcome, _ = shop.export("--filter", "shop.a")
    assert "no DROP or TRUNCATE" in outcome.stderr
    assert shop.follow(outcome)[0] == ["old 100"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--filter", "shop.a", "--at", START), "and --at cannot"),
        (("--filter", "shop.a", "first"), "and a backup's name cannot"),
        ((), "add --filter"),
    ],
)
def test_conflicts(shop, words, message):
    outcome, _ = shop.export(*words, log=False)
    assert (outcome.code, message in outcome.stderr) == (2, True)


@pytest.mark.parametrize("statement", ["drop", "truncate"])
def test_without_a_history_the_ids_select_the_backup(shop, statement):
    shop.insert(100, "new")
    shop.back_up("second")
    getattr(shop, statement)("a")
    shop.back_up("third")
    outcome, rows = shop.export("--filter", "shop.a", log=False)
    assert (rows, outcome.document["backups"]) == (["new", "old 100"], ["second"])


@pytest.mark.usefixtures("cluster")
def test_the_cluster_knows_a_drop_after_the_newest_backup(shop):
    assert "has no DROP" in shop.export("--filter", "shop.a", log=False)[0].stderr
    shop.insert(shop.truncate("a"), "second")
    shop.back_up("second")
    shop.now += DAY
    shop.drop("a")
    outcome, rows = shop.export("--filter", "shop.a", log=False)
    assert (rows, outcome.document["before_drop"]["seconds_between"]) == (["second"], 86_401)
    shop.create("a")
    shop.drop("a")
    outcome, _ = shop.export("--filter", "shop.a", log=False)
    assert "no backup has all" in outcome.stderr
    assert shop.follow(outcome) == [["second"]]


@pytest.mark.usefixtures("cluster")
def test_a_drop_after_the_checkpoint_hides_an_older_one(shop):
    shop.truncate("a")
    command = shop.command("--before-drop", "--filter", "shop.a")
    shop.drop("a")
    outcome, _ = shop.run(*command)
    assert (outcome.code, "the log ends before the DROP TABLE" in outcome.stderr) == (2, True)


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("log", [True, False])
def test_resume_keeps_its_moment(shop, monkeypatch, log):
    def fail(*arguments):
        raise StorageError("the disk is full")

    shop.insert(shop.truncate("a", late=100), "second")
    with monkeypatch.context() as patch:
        patch.setattr(ChainContents, "run", fail)
        assert shop.export("--filter", "shop.a", log=log)[0].code == 1
    shop.back_up("second")
    shop.drop("a")
    outcome, rows = shop.export("--filter", "shop.a", "--resume", log=log)
    assert rows == ["late"] * log + ["old 100"], outcome.stderr


def test_the_refusal_for_a_dropped_table_keeps_the_log(shop):
    shop.drop("a", late=100)
    outcome, _ = shop.run(*shop.command("--filter", "shop.a"))
    assert "--at" not in outcome.stderr  # No time has the table together with its last row.
    assert shop.follow(outcome) == [["late", "old 100"]]


@pytest.mark.thorough
@pytest.mark.parametrize(("name", "code"), [("crm.gone", 0), ("shop.queue", 8)])
def test_a_real_log(tmp_path: Path, name, code):
    source = "--storage", real_backups() / "full", "--log", real_backups() / "log"
    outcome = bkctl(
        "export", *source, "--before-drop", "--filter", name, "--to", tmp_path, "--json"
    )
    assert outcome.code == code, outcome.stderr
    ts = outcome.document["before_drop"]["data_ts"]
    last = [each for each in sql_moments() if each["ts"] <= ts][-1]
    assert outcome.document["rows"] == len(last["tables"][name]["rows"]) > 0


@pytest.mark.thorough
def test_a_truncated_table_comes_back_as_a_copy(site, made, monkeypatch):
    copy = made.models[0] | {"name": name_of("orders_old")}
    site.sql.answer = StrictTidb(site.cluster, [*made.models, copy]).answer
    first = site.restore(*ORDERS).document
    with open_storage(parse_storage(str(made.repository))) as storage:
        monkeypatch.setattr(PdClient, "cluster_id", open_chain(storage).newest[1].cluster_id)
    assert "has no DROP" in site.restore(*ORDERS, "--before-drop").stderr
    ts = site.cluster.now()
    job = {"id": 900, "type": 11, "state": 6, "start_ts": ts, "table_id": made.models[0]["id"]}
    job |= {"schema_name": "shop", "table_name": "orders", "query": "TRUNCATE orders"}
    key = hash_range(b"DDLJobHistory", (900).to_bytes(8, "big"))[0]
    site.cluster.commit(key, ts, site.cluster.now(), json.dumps(job).encode())
    refused = site.restore(*ORDERS, "--before-drop")
    outcome = bkctl(*shlex.split(refused.stderr.rpartition("run: bkctl ")[2]))
    assert outcome.code == 0, outcome.stderr
    assert [each["name"] for each in outcome.document["tables"]] == ["shop.orders_old"]
    found = outcome.document["before_drop"]
    assert (found["statement_ts"], found["data_ts"]) == (ts, first["end_ts"])
