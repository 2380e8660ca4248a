"""Crosses every command that reads data with every source, as the manual's list of limits does.

Each source has the same history: one row is updated from `before` to `after`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.remote.dask.machines import dask_cluster
from tests.restore.rows import rows_of
from tests.support.br.log_writer import LogWriter
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.ssh_hosts import SshHosts
from tests.support.system.raft_logs import with_raft_log
from tests.tidb.made import number, row_key, row_v2
from tests.tidb.stores import START_TS, opened, pairs_of


def manual() -> dict[tuple[str, str], str]:
    """Return the cells of the table in the manual, by command and source."""
    page = (Path(__file__).parents[2] / "docs/limitations.md").read_text()
    section = page.partition("## Commands and sources")[2].partition("\n## ")[0]
    head, _, *rows = (line.split("|")[1:-1] for line in re.findall(r"^\|.*", section, re.M))
    sources = [re.findall(r"`--(\w+)`", cell)[0] for cell in head[1:]]
    return {
        (command, source): cell.strip()
        for row in rows
        for command in re.findall(r"`(\w+)", row[0])
        for source, cell in zip(sources, row[1:], strict=True)
    } | {("", each): "" for each in re.findall(r"^(\d)\. ", section, re.M)}


COMMANDS = (
    *("backup", "ranges", "doctor", "verify", "export", "changes", "undo"),
    *("restore", "get", "scan", "merge"),
)
SOURCES = "db", "topology", "executor", "part", "storage", "log", "pd"
CELLS = manual()
AFTER = row_v2({2: b"after"})


@dataclass
class History:
    folder: Path
    key: bytes
    before: dict[bytes, bytes]
    start_ts: int
    txn: int
    end_ts: int

    @property
    def after(self) -> dict[bytes, bytes]:
        return self.before | {self.key: AFTER}


@pytest.fixture(scope="module")
def history(tmp_path_factory) -> History:
    folder = tmp_path_factory.mktemp("sources")
    store, tidb = opened(folder / "made")
    with store:
        tidb.create_database("shop")
        table_id = tidb.create_table("shop", "orders")["id"]
        tidb.insert(table_id, 1, b"before")
        start_ts, before = tidb.mark(), dict(tidb.now.pairs)
        tidb.insert(table_id, 1, b"after")
        txn, end_ts = tidb.ts, tidb.mark()
    with_raft_log(folder / "made").rename(folder / "store")
    for repository, times in (("chain", (start_ts, end_ts)), ("base", (start_ts,))):
        for ts in times:
            to = "--storage", folder / repository, "--end-ts", ts, "--jobs", 1
            done = bkctl("backup", "--db", folder / "store", *to, "--incremental")
            assert done.code == 0, done.stderr
    key, log = row_key(table_id, number(1)), LogWriter(folder / "log", START_TS).without_filter()
    log.put(key, AFTER, txn, txn + 1)
    log.finish(end_ts)
    return History(folder, key, before, start_ts, txn, end_ts)


@pytest.fixture(scope="module")
def hosts(history):
    with SshHosts(history.folder / "home") as hosts:
        hosts.add([history.folder / "store"])
        yield hosts


@pytest.fixture
def source(request, history, tmp_path):
    """Yield the options that name a source, and its environment; start it only if it is read."""
    name, store = request.param, history.folder / "store"
    is_read = CELLS[request.node.callspec.params["command"], name] == "yes"
    if name == "topology":
        hosts = request.getfixturevalue("hosts")
        with hosts.shared_workers():
            environment = {"HOME": str(hosts.home), "TIUP_HOME": "", "SSH_AUTH_SOCK": ""}
            yield name, ["--topology", "prod", "--ssh-accept-new"], environment
    elif name == "executor" and is_read:
        (tmp_path / "dask").mkdir()
        (tmp_path / "cluster.toml").write_text(f'[stores]\n1 = "{store}"\n')
        with dask_cluster(tmp_path / "dask") as dask:
            dask.start_worker("worker", "store-1=1")
            yield name, ["--executor", dask.executor, "--cluster", tmp_path / "cluster.toml"], {}
    elif name == "pd":
        with Cluster(tmp_path / "cluster", stores=1) as cluster:
            for key, value in history.before.items():
                cluster.commit(key, START_TS, START_TS + 1, value)
            cluster.commit(history.key, history.txn, history.txn + 1, AFTER)
            yield name, ["--pd", cluster.pd_address], {}
    else:
        options = {
            "db": ["--db", store],
            "executor": ["--executor", "dask://127.0.0.1:1"],
            "part": ["--db", store, "--part"],
            "storage": ["--storage", history.folder / "chain"],
            "log": ["--storage", history.folder / "base", "--log", history.folder / "log"],
        }
        yield name, options[name], {}


def arguments(command: str, name: str, options: list, history: History, out: Path) -> list:
    end, is_stored = history.end_ts, name in ("storage", "log")
    if command == "verify" and not is_stored:
        options = ["--storage", history.folder / "chain", "--against", *options[name == "db" :]]
    own = {
        "backup": ["--end-ts", end, "--name", "x", *(() if is_stored else ("--storage", out))],
        "ranges": ["--end-ts", end, "--filter", "shop.orders", "--json"],
        "doctor": ["--json"],
        "verify": ["--json", *(["--against"] if is_stored else [])],
        "export": ["--at", end, "--to", out, "--filter", "shop.orders"],
        "changes": ["--start-ts", history.start_ts, "--end-ts", end],
        "undo": ["--start-ts", history.start_ts, "--end-ts", end],
        "restore": ["--to", out],
        "get": ["shop.orders_r1"],
        "scan": ["--start-key", "shop.orders_r"],
        "merge": ["--name", "x"],
    }
    return [command, *options, *own[command]]


def test_the_manual_has_every_combination_and_a_reason_for_each_refusal() -> None:
    assert {cell for cell in CELLS if cell[0]} == {(c, s) for c in COMMANDS for s in SOURCES}
    reasons = {f"no ({reason})" for command, reason in CELLS if not command}
    assert set(CELLS.values()) - {"", "yes"} == reasons


@pytest.mark.thorough
@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("source", SOURCES, indirect=True)
def test_a_command_reads_a_source_or_refuses_it(command, source, history, tmp_path, copy_store):
    name, options, environment = source
    out = tmp_path / "out"
    if command == "merge" and name == "storage":
        options = ["--storage", out := copy_store(history.folder / "chain")]
    done = bkctl(*arguments(command, name, options, history, out), env=environment)
    if CELLS[command, name] != "yes":
        assert (done.code, done.stdout, out.exists()) == (2, "", False), done.stderr
        return
    assert done.code == 0, done.stderr
    if name == "part":
        assert bkctl("seal", "x", "--storage", out).code == 0
    if command in ("backup", "merge"):
        assert dict(pairs_of(out, "x")) == history.after
    elif command == "restore":
        assert rows_of(out) == history.after
    elif command == "export":
        assert "after" in next(out.glob("*.csv")).read_text()
    elif command == "ranges":
        assert {each["region_id"] for each in done.document["ranges"]} == {2}
    elif command == "doctor":
        assert done.document["total_kvs"] == len(history.after)
    elif command == "verify":
        assert done.document["differences"]["total"] == 0
    else:
        expected = {"changes": "shop.orders: 1 updated", "undo": "= 'before'"}
        assert expected.get(command, "after") in done.stdout
