"""Test that --before-drop selects every row that a DROP or TRUNCATE has removed."""

import csv
import json
import re
import shlex
from itertools import chain, count
from pathlib import Path

import pytest

from bkctl.clients.pd import PdClient
from bkctl.errors import StorageError
from bkctl.export.sources.from_chain import ChainContents
from bkctl.history.sources.drops.request import DropRequest, queued_jobs
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.read.chain_reader import open_chain
from bkctl.storage.url import open_storage, parse_storage
from bkctl.tidb.schema.drop_jobs import QUEUE_KEYS, DropJobs
from bkctl.tidb.table_filter import TableFilter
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
HOUR = 3600 * SECOND
DAY = 24 * HOUR
QUEUE = 0xFFFF_FFFF_FFFE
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
        self.tables, self.rows, self.runs, self.queue = {}, {}, count(), []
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

    def begin_drop(self, name, state=1):
        """Take the first step of a DROP TABLE, and return its row in TiDB's queue."""
        table, job_id = self.tables[name], next(self.ids)
        job = {"id": job_id, "type": 4, "state": state, "query": f"DROP TABLE {name}"}
        job |= {"schema_id": 2, "schema_name": "shop", "table_id": table["id"], "table_name": name}
        job |= {"start_ts": self.tick(), "real_start_ts": self.tick()}
        self.define(table["id"], table | {"state": 2})
        key, row = row_key(QUEUE, number(job_id)), row_v2({5: json.dumps(job).encode()})
        self.log.put(key, row, self.now - 1, self.now)
        self.queue.append(row)
        return key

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
        commands = re.findall("run: bkctl (.*)", outcome.stderr)
        return [self.run(*shlex.split(each))[1] for each in commands]


@pytest.fixture
def shop(tmp_path):
    return Shop(tmp_path)


@pytest.fixture
def cluster(shop, monkeypatch):
    """Let every search find the shop's jobs in its cluster."""

    def ask(request, jobs, cluster_id):
        jobs.read((json.dumps(each).encode() for each in shop.jobs), shop.now, "the cluster")
        jobs.read_queue(queued_jobs(shop.queue), "the cluster")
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
    shop.now += HOUR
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
    shop.now += HOUR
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
    shop.now += 2 * DAY
    shop.drop("a")
    outcome, rows = shop.export("--filter", "shop.a")
    assert (outcome.code, rows) == (0, ["second"])
    assert [e["statement"] for e in outcome.document["before_drop"]["earlier"]] == ["DROP TABLE a"]


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("log", [True, False])
@pytest.mark.parametrize("first", ["truncate", "drop"])
@pytest.mark.parametrize("second", ["truncate", "drop", "drop_database"])
def test_each_statement_of_the_day_is_named(shop, first, second, log):
    shop.insert(getattr(shop, first)("a", late=100) or shop.create("a"), "second")
    shop.back_up("second")
    shop.drop_database() if second == "drop_database" else getattr(shop, second)("a")
    outcome, _ = shop.export("--filter", "shop.a", log=log)
    times = [each["real_start_ts"] for each in shop.jobs if each["type"] != 3]
    assert list(map(int, re.findall(r"--at (\d+)", outcome.stderr))) == times
    assert shop.follow(outcome) == [["late"] * log + ["old 100"], ["second"]]
    outcome, rows = shop.export("--filter", "shop.a", "--at", times[0], log=log)
    assert (outcome.code, rows) == (0, ["late"] * log + ["old 100"]), outcome.stderr


@pytest.mark.parametrize("words", [(), ("--partition", "p1")])
def test_a_partition_that_was_truncated_and_then_dropped(shop, words):
    shop.alter_partitions(23, "TRUNCATE PARTITION p1", [[111]], p1=113, p2=112)
    shop.insert(113, "second")
    shop.alter_partitions(20, "DROP PARTITION p1", [[113]], p2=112)
    rows = shop.follow(shop.export("--filter", "shop.p", *words)[0])
    assert [set(each) - {"old 112"} for each in rows] == [{"old 111"}, {"second"}]


def test_the_ids_in_the_backups_show_two_statements(shop):
    shop.insert(shop.truncate("a"), "second")
    shop.back_up("second")
    shop.drop("a")
    shop.back_up("third")
    assert shop.follow(shop.export("--filter", "shop.a", log=False)[0]) == [["old 100"], ["second"]]


def test_a_truncated_table_that_was_renamed_and_dropped(shop):
    shop.insert(shop.truncate("a"), "second")
    shop.rename("a", "c")
    shop.drop("c")
    assert shop.follow(shop.export("--filter", "shop.a")[0]) == [["old 100"], ["second"]]


def test_flashback_has_undone_the_first_drop(shop):
    table = shop.tables["a"]
    shop.drop("a")
    shop.tables["a"] = table
    shop.job(25, "FLASHBACK TABLE a", "a", [lambda: shop.define(100, table)])
    shop.insert(100, "new")
    shop.drop("a")
    assert shop.export("--filter", "shop.a")[1] == ["new", "old 100"]


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("pause", [DAY - 60 * SECOND, DAY + 60 * SECOND])
def test_a_table_that_is_truncated_every_night(shop, pause):
    for night in ("monday", "tuesday"):
        shop.now += pause
        shop.insert(shop.truncate("a"), night)
    outcome, rows = shop.export("--filter", "shop.a")
    assert (outcome.code, rows) == (0, ["monday"]), outcome.stderr
    shop.now += 9 * HOUR
    shop.drop("a")
    assert shop.follow(shop.export("--filter", "shop.a")[0]) == [["tuesday"], ["monday"]]


def test_the_list_for_a_table_that_is_truncated_all_day(shop):
    for _ in range(40):
        shop.truncate("a")
    message = shop.export("--filter", "shop.a")[0].stderr
    assert ("40 statements" in message, "For 9 others" in message) == (True, True)
    assert all(f"--at {shop.jobs[each]['real_start_ts']}" in message for each in (0, -1))


@pytest.mark.parametrize("has_cluster", [True, False])
def test_a_drop_that_is_still_running(shop, request, has_cluster):
    if has_cluster:
        request.getfixturevalue("cluster")
    shop.insert(shop.truncate("a"), "second")
    shop.begin_drop("a")
    outcome, _ = shop.export("--filter", "shop.a")
    assert "unfinished DROP TABLE of shop.a" in outcome.stderr
    assert shop.follow(outcome)[0] == ["old 100"]
    shop.begin_drop("b")
    outcome, _ = shop.export("--filter", "shop.b")
    assert "transactions can add rows" in outcome.stderr
    assert shop.follow(outcome) == [["old 101"]]
    assert shop.export("--filter", "shop.b", log=False)[1] == ["old 101"]


def test_a_job_that_has_left_the_queue_or_is_rolled_back(shop):
    shop.log.delete(shop.begin_drop("a"), shop.now, shop.tick())
    shop.begin_drop("a", state=2)
    assert "no DROP or TRUNCATE" in shop.export("--filter", "shop.a")[0].stderr


@pytest.mark.parametrize("suffix", ["restoring_1a2b3c_0", "replaced_{}", "dropping_{}"])
@pytest.mark.parametrize("rule", ["shop.a", "shop.a*"])
def test_the_leftovers_of_a_restore_are_no_accident(shop, suffix, rule):
    successor = shop.truncate("a")
    shop.insert(successor, "second")
    shop.rename("a", name := f"a_{suffix.format(successor)}")
    shop.now += HOUR
    shop.drop(name)
    assert shop.export("--filter", rule)[1] == ["old 100"]
    if suffix.startswith("replaced"):
        assert shop.export("--filter", f"shop.{name}")[1] == ["second"]


def load_dump(shop, names, pause):
    for name in names:
        shop.now += pause
        shop.insert(shop.tables[name]["id"], f"last {name}")
        shop.drop(name)
        shop.insert(shop.create(name), "dump")


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("log", [True, False])
@pytest.mark.parametrize(("pause", "commands"), [(540 * SECOND, 0), (660 * SECOND, 8)])
def test_a_dump_drops_each_table_in_turn(shop, pause, commands, log):
    names = [f"t{each}" for each in range(8)]
    for name in names:
        shop.insert(shop.create(name), name)
    shop.back_up("second")
    load_dump(shop, names, pause)
    outcome, rows = shop.export("--filter", "shop.t*", log=log)
    results = shop.follow(outcome) if commands else [rows]
    assert len(results) == max(commands, 1)
    assert sorted(chain(*results)) == [f"last {each}" for each in names] * log + names


@pytest.mark.usefixtures("cluster")
def test_a_clean_up_during_a_dump_does_not_split_it(shop):
    load_dump(shop, "a", 0)
    shop.drop("a")
    load_dump(shop, "b", 0)
    outcome, _ = shop.export("--filter", "shop.[ab]")
    first, second = re.findall(r"--at (\d+)", outcome.stderr)
    rows = shop.export("--filter", "shop.[ab]", "--at", first)[1]
    assert rows == ["last a", "last b", "old 100", "old 101"]
    assert shop.export("--filter", "shop.a", "--at", second)[1] == ["dump"]


def test_a_table_that_is_newer_than_the_first_drop_gets_its_own_command(shop):
    shop.drop("a")
    shop.insert(shop.create("c"), "new")
    shop.drop("c")
    assert shop.follow(shop.export("--filter", "shop.[ac]")[0]) == [["old 100"], ["new"]]


def test_the_placeholder_of_a_dumped_view_is_no_second_accident(shop):
    shop.create("view")
    shop.drop("a")
    for _ in range(2):
        view = shop.tables["view"]["id"]
        shop.job(24, "DROP VIEW", "view", [lambda e=view: shop.define(e, None)])
        shop.create("view")
    assert shop.export("--filter", "shop.a", "--filter", "shop.v*")[1] == ["old 100"]


@pytest.mark.usefixtures("cluster")
def test_a_backup_needs_every_table_of_the_statement(shop):
    shop.insert(shop.create("c"), "new")
    for name in "ac":
        shop.drop(name, "DROP TABLE a, c")
    outcome, _ = shop.export("--filter", "shop.[ac]", log=False)
    assert (outcome.code, "no backup has all" in outcome.stderr) == (2, True)


@pytest.mark.usefixtures("cluster")
def test_a_log_that_ends_during_a_dump(shop):
    load_dump(shop, "a", 0)
    command = shop.command("--before-drop", "--filter", "shop.[ab]")
    load_dump(shop, "b", 0)
    assert shop.follow(shop.run(*command)[0]) == [["last a", "old 100", "old 101"]]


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
    both, rows = shop.export("--filter", "shop.p", "--partition", "p1,p2")
    assert (both.code, rows) == (8, ["between", "late", "old 111", "old 112"]), both.stderr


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
    shop.now += 2 * DAY
    shop.create("a")
    shop.drop("a")
    outcome, _ = shop.export("--filter", "shop.a", log=False)
    assert "no backup has all" in outcome.stderr
    assert shop.follow(outcome) == [["second"]]


@pytest.mark.usefixtures("cluster")
def test_a_drop_after_the_checkpoint_hides_an_older_one(shop):
    shop.truncate("a")
    command = shop.command("--before-drop", "--filter", "shop.a")
    shop.now += DAY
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


def test_the_refusal_for_a_missing_table_prefers_no_statement(shop):
    shop.truncate("a")
    shop.back_up("second")
    shop.drop("a")
    outcome, _ = shop.run(*shop.command("--filter", "shop.a"))
    (command,) = re.findall("run: bkctl (.*)", outcome.stderr)
    assert shop.follow(shop.run(*shlex.split(command))[0]) == [["old 100"], []]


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


def test_the_queue_in_a_real_log():
    jobs = DropJobs(TableFilter.parse(["crm.gone"]))
    with open_storage(parse_storage(str(real_backups() / "log"))) as storage:
        log = open_log(storage)
        versions = LogWindow(log, log.range.start_ts, log.range.end_ts).versions(*QUEUE_KEYS)
        jobs.read_queue(queued_jobs(each.value for each in versions if each.value), log.where)
    assert ("DROP TABLE", "crm.gone") in [(e.kind, e.name) for e in jobs.newest_first()]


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


@pytest.mark.thorough
def test_the_advice_never_turns_a_replaced_copy_into_the_live_table(site, made, monkeypatch):
    with open_storage(parse_storage(str(made.repository))) as storage:
        monkeypatch.setattr(PdClient, "cluster_id", open_chain(storage).newest[1].cluster_id)
    finished = hash_range(b"DDLJobHistory", (900).to_bytes(8, "big"))[0]
    for job_id, name, state in ((900, "orders", 6), (902, "other", 1)):
        job = {"id": job_id, "type": 4, "state": state, "start_ts": (ts := site.cluster.now())}
        job |= {"schema_name": "shop", "table_name": name, "table_id": job_id - 1}
        data = json.dumps(job).encode()
        key, value = (row_key(QUEUE, number(job_id)), row_v2({5: data}))
        if state == 6:
            key, value = finished, data
        site.cluster.commit(key, ts, site.cluster.now(), value)
    words = "--filter", "shop.*", "--rename", "shop=copy", "--replace", "--before-drop"
    message = site.restore(*words).stderr
    assert "unfinished DROP TABLE of shop.other" in message
    assert (message.count("run: bkctl"), "--replace" in message) == (2, False)
