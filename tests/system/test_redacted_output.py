"""No command shows user data with --redact, or logs it if it has a key, even when it fails.

Names, keys and row values contain tokens, which are searched for in all their spellings.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from bkctl import cli
from bkctl.user_data import private
from tests.support.br.log_writer import LogWriter
from tests.support.console import Outcome, bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.sql import SqlServer
from tests.support.inline_execution import at_once, inline
from tests.support.leaks import DATABASE, INDEX, TABLE, VALUE, needles
from tests.support.repository.damaged_chains import flip
from tests.support.system.raft_logs import with_raft_log
from tests.tidb.living import LivingTidb
from tests.tidb.made import Json, column, eb, index, index_key, name_of, number, row_key, row_v2
from tests.tidb.stores import START_TS, opened

__all__ = ["at_once"]

pytestmark = pytest.mark.usefixtures("at_once")

KEY = "--crypter.method", "aes256-ctr", "--crypter.key", "5a" * 32
COLUMN = "c" + "xj" * 8
_BACKUP = "backup --end-ts {last} --name new"
_PART = "backup --part --db {replica} --end-ts {last} --name part --filter {name}"
_TIMES = "--start-ts {first} --end-ts {second}"
_TIDB = "restore incr --pd {pd} --tidb {tidb}"
# Each command has its exit code without --redact. The repository has the chain `full` and `incr`,
# `filtered`, `store-partial`, the unfinished `failed`, and `corrupt`, which has a damaged file.
COMMANDS = {
    _BACKUP + " --db {store} --incremental --progress plain": 0,
    _BACKUP + " --db {store} --filter {name} --filter {name}2": 0,
    _BACKUP + " --db {store} --start-key {bound}": 0,
    _BACKUP + " --db {store} --start-key {bound} --end-key {bound}": 2,
    _BACKUP + " --db {store} --start-key {value}": 2,
    _BACKUP + " --db {store} --filter {name}2": 2,
    _BACKUP + " --db {store} --filter {name}.{index}": 2,
    _BACKUP + " --db {locked} --progress plain": 4,
    _BACKUP + " --db {broken} --progress plain": 3,
    _BACKUP + " --db {broken} --skip-damaged": 8,
    "backup --db {store} --end-ts {last} --name failed --start-key {bound}": 2,
    _PART: 0,
    "bench --rows {value}": 2,
    f"changes {_TIMES}": 0,
    f"changes {_TIMES} --filter {{name}}2": 2,
    f"changes {_TIMES} {{name}}2_r1": 2,
    "completion bash": 0,
    "copy repo copied incr": 0,
    "copy repo copied corrupt": 5,
    "delete store-partial": 0,
    "doctor --db {broken}": 5,
    "export incr --to out --filter {name}": 0,
    "export incr --to out --filter {name}2": 2,
    "export corrupt --to out": 5,
    "export corrupt --to out --skip-damaged --filter {name}": 8,
    "export store-partial --to out --allow-gaps": 8,
    "export store-partial --to out": 2,
    "export --db {broken} --to out --at {last} --skip-damaged": 8,
    "get {name}_r1 incr": 0,
    "get {name}_r99 incr": 1,
    "get {name}2_r1 incr": 2,
    "get {name}_r1 corrupt": 5,
    "list --html page.html": 0,
    "merge incr --name merged": 0,
    "merge store-partial --name merged": 2,
    "pin store-partial": 0,
    "prune --keep-last 1": 0,
    "ranges --db {store} --start-key {bound}": 0,
    "ranges --db {store} --filter {name} --csv": 0,
    "regions --db {store}": 0,
    "restore incr --to out --start-key {bound}": 0,
    "restore incr --to out --log {log} --filter {name}": 0,
    "restore incr --to out --filter {name}2": 2,
    "restore corrupt --to out --filter {name}": 5,
    "restore corrupt --to out --skip-damaged": 8,
    "restore store-partial --to out --filter {name}": 2,
    "restore store-partial --pd {pd} --partial": 8,
    "restore incr --pd {full_pd} --filter {name}": 2,
    "restore incr --pd {full_pd} --filter {name} --as-new --dry-run": 0,
    _TIDB + " --filter {name}": 0,
    _TIDB + " --filter {name} --rename {name}={name}2 --dry-run": 0,
    _TIDB + " --filter {name} --rename {name}={name}2": 2,  # The fake rejects the definition.
    _TIDB + " --filter {name} --rename {name}2={name}3": 2,
    _TIDB + " --rename {name}": 2,
    "scan incr --start-key {name}:{index} --limit 2": 0,
    "scan corrupt --skip-damaged": 8,
    "scan store-partial": 3,
    "seal part": 0,
    "show filtered --html page.html": 0,
    "show store-partial --html page.html": 0,
    "show failed": 0,
    "status": 0,
    "status {name} {name}": 2,
    "tag incr --add kept": 0,
    "tso {last}": 0,
    f"undo {_TIMES}": 0,
    f"undo {_TIMES} --filter {{name}}2": 2,
    "unpin incr": 0,
    "verify incr --level rows": 5,
    "verify incr --against {other}": 5,
    "verify corrupt": 5,
    "verify store-partial": 0,
}
# A key of a TiDB table in hexadecimal, and in its readable form.
_TABLE_KEY = re.compile(rb"7480000000000000|\bt1\d\d_[ri]")
_MARK = re.compile(r"[\ufdd0-\ufdef]|\\ufd[de]")


@dataclass
class Shop:
    folder: Path
    model: Json
    words: dict[str, object]
    needles: set[bytes]


def _make_store(path: Path, value: bytes, *, is_locked: bool = False, is_broken: bool = False):
    store, tidb = opened(path)
    by_value = index(1, INDEX) | {
        "idx_cols": [{"name": name_of(COLUMN), "offset": 1, "length": -1}]
    }
    columns = [column(1, "id", 515, 8), column(2, COLUMN)]
    with store:
        tidb.create_database(DATABASE)
        model = tidb.create_table(
            DATABASE, TABLE, cols=columns, index_info=[by_value], cache_table_status=0
        )
        store.flush()
        of_schemas = set(path.rglob("*.sst"))
        for row in range(12):
            tidb.insert(model["id"], row, VALUE + b"%d" % row * 300 * (row % 2), (1,))
        entry = index_key(model["id"], 1, b"\x01" + eb(VALUE[:20]) + b"\x03")
        cuts = [b"", entry + number(4), entry + number(8), b""]
        store.set_regions([(2 + 2 * n, cuts[n], cuts[n + 1], 5) for n in range(3)])
        times = [tidb.mark()]
        for row in (1, 2):
            tidb.insert(model["id"], row, value)
            times.append(tidb.mark())
        if is_locked:
            store.must_prewrite_put(cuts[1], VALUE, cuts[2], times[1])
        store.flush()
    if is_broken:
        flip(max(set(path.rglob("*.sst")) - of_schemas, key=lambda e: e.stat().st_size), 20)
    return model, cuts[1:-1], times


@pytest.fixture(scope="module")
def shop(tmp_path_factory) -> Shop:
    folder = tmp_path_factory.mktemp("marked")
    model, cuts, (first, second, last) = _make_store(folder / "store", VALUE + b"new")
    _make_store(folder / "other", VALUE + b"other")
    _make_store(folder / "locked", VALUE, is_locked=True)
    _make_store(folder / "broken", VALUE, is_broken=True)
    name = f"{DATABASE}.{TABLE}"
    backups = (
        ("corrupt", "store", first - 1, 0),
        ("store", "broken", first - 1, 8, "--skip-damaged"),
        ("filtered", "store", first - 1, 0, "--filter", name),
        ("failed", "locked", last, 4),
        ("full", "store", first, 0),
        ("incr", "store", second, 0, "--incremental"),
    )
    for repository, key in ((folder / "plain", ()), (folder / "encrypted", KEY)):
        for backup, store, ts, code, *more in backups:
            to = "--storage", repository, "--name", backup, "--end-ts", ts, *key
            with inline():
                done = bkctl("backup", "--db", folder / store, *to, *more)
            assert done.code == code, done.stderr
        flip(next((repository / "corrupt").glob("1_6_*_default.sst")), 20)
    log = LogWriter(folder / "log", START_TS).without_filter()
    log.put(row_key(model["id"], number(2)), row_v2({2: VALUE}), second + 1, second + 2)
    log.finish(last)
    words = {each: folder / each for each in ("store", "other", "locked", "broken", "log")} | {
        "first": first,
        "second": second,
        "last": last,
        "bound": cuts[0].hex(),
        "replica": with_raft_log(folder / "store", eb(index_key(model["id"] + 9, 1, VALUE))),
        "name": name,
        "index": INDEX,
        "value": VALUE.decode(),
    }
    return Shop(folder, model, words, needles(cuts))


@contextmanager
def _words(shop: Shop, command: str) -> Iterator[list[str]]:
    """Start the servers that a command needs, and yield its words."""
    words = dict(shop.words)
    with ExitStack() as servers:
        if "{full_pd}" in command:
            shutil.copytree(shop.folder / "other", "store-1")
        elif "{tidb}" in command:
            opened(Path.cwd() / "store-1")[0].close()
        if "pd}" in command:
            cluster = servers.enter_context(Cluster(Path.cwd(), stores=1))
            words["pd"] = words["full_pd"] = cluster.pd_address
        if "{tidb}" in command:
            tidb = SqlServer(LivingTidb(cluster, [shop.model]).answer)
            words["tidb"] = servers.enter_context(tidb).address
        yield shlex.split(command.format(**words))


def _run(shop: Shop, command: str, *, has_key: bool, as_json: bool) -> Outcome:
    """Run a command with a key or else with --redact, and with all outputs that it has."""
    with _words(shop, command) as words:
        accepted = {name for each in cli._command(words[0]).params for name in each.opts}
        has_key &= "--crypter.key" in accepted and "export --db" not in command
        hook = "(cat; env | grep ^BKCTL_) > hook"
        options = [
            KEY if has_key else ("--redact",),
            ("--log-file", "log"),
            *([] if "export --db" in command else [("--storage", "repo")]),
            *[("--metrics-file", "metrics"), ("--on-success", hook), ("--on-failure", hook)],
            *[("--log-format", "json")] * as_json,
            *[("--json",)] * (as_json and "--csv" not in words and "--html" not in words),
        ]
        return bkctl(*words, *(word for each in options if each[0] in accepted for word in each))


def _texts(*patterns: str) -> Iterator[str]:
    for path in (path for pattern in patterns for path in Path().glob(pattern) if path.is_file()):
        with suppress(UnicodeDecodeError):
            yield path.read_text()


def _leaks(shop: Shop, *texts: str) -> list[bytes]:
    lines = "\n".join(texts).replace("t100_r625", "an example").encode().splitlines()
    return [e for e in lines if _TABLE_KEY.search(e) or any(each in e for each in shop.needles)]


@pytest.mark.thorough
@pytest.mark.parametrize("as_json", [False, True], ids=["text", "json"])
@pytest.mark.parametrize("has_key", [False, True], ids=["redact", "key"])
@pytest.mark.parametrize(
    "command", COMMANDS, ids=[f"{n}-{e.split()[0]}" for n, e in enumerate(COMMANDS)]
)
def test_user_data_is_hidden(shop, tmp_path, monkeypatch, command, has_key, as_json):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(shop.folder / ("encrypted" if has_key else "plain"), "repo")
    if command.startswith("seal"):
        assert _run(shop, _PART, has_key=has_key, as_json=as_json).code == 0

    done = _run(shop, command, has_key=has_key, as_json=as_json)

    shown = done.stdout, done.stderr, *_texts("hook", "metrics", "page.html")
    assert _leaks(shop, *_texts("log"), *(() if has_key else shown)) == []
    stored = _texts("log", "repo/**/*", "copied/**/*", "out/**/*")
    assert [e for text in (*shown, *stored) for e in text.splitlines() if _MARK.search(e)] == []
    # The commands that print rows refuse the option.
    is_refused = not has_key and "--redact would hide" in done.stderr
    assert done.code == (2 if is_refused else COMMANDS[command]), done.stderr


def test_requested_rows_keep_the_characters_that_serve_as_marks(tmp_path):
    value, store, to = private("a"), tmp_path / "store", ("--storage", tmp_path / "repo")
    _, _, (first, second, _) = _make_store(store, value.encode())
    for name, ts in (("full", first), ("incr", second)):
        done = bkctl("backup", "--db", store, *to, "--name", name, "--end-ts", ts, "--incremental")
        assert done.code == 0, done.stderr
    row = f"{DATABASE}.{TABLE}_r1"
    assert bkctl("get", row, *to, "--json").document["row"][COLUMN] == value
    assert (
        bkctl("scan", "--start-key", row, *to, "--json").document["pairs"][0]["row"][COLUMN]
        == value
    )
    for words in (("get", row), ("scan", "--start-key", row)):
        assert ascii(value)[1:-1] in bkctl(*words, *to).stdout
    times = "--start-ts", first, "--end-ts", second
    (change,) = bkctl("changes", row, *to, *times, "--format", "jsonl").stdout.splitlines()
    assert json.loads(change)["after"][COLUMN] == value
    (step,) = bkctl("undo", *to, *times, "--json").document["statements"]
    assert step["sql"] in bkctl("undo", *to, *times).stdout
    assert value in step["sql"] or value.encode().hex() in step["sql"].lower()


def test_every_command_has_a_row():
    assert {each.split()[0] for each in COMMANDS} == cli.COMMANDS.keys()


def test_the_search_finds_what_is_not_hidden(shop):
    shown = bkctl("ranges", "--db", shop.words["store"], "--csv").stdout
    assert len(_leaks(shop, shown)) == 3
    assert len(_leaks(shop, DATABASE, TABLE, INDEX, COLUMN, VALUE.decode(), "t102_r1")) == 6
