"""No command with an encryption key leaves user data readable, wherever it is killed.

Rows, index entries, Region bounds and names are marked. All that a command writes, other than the
terminal and the output that the user has named, is in one directory, which is searched.
"""

from __future__ import annotations

import base64
import gzip
import shlex
import shutil
import signal
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import zstandard

from tests.store.at_rest import encrypt_store
from tests.support.br.log_writer import LogWriter
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.sql import SqlServer
from tests.support.leaks import DATABASE, INDEX, TABLE, VALUE, leaks_in, needles
from tests.support.system.raft_logs import with_raft_log
from tests.system.killed_command import run_until
from tests.tidb.living import LivingTidb
from tests.tidb.made import Json, eb, index, index_key, number, row_key, row_v2
from tests.tidb.stores import START_TS, opened

KEY = "--crypter.method", "aes256-ctr", "--crypter.key", "5a" * 32
NAME = f"{DATABASE}.{TABLE}"
KILLS = 4
_BACKUP = "backup --db {store} --end-ts {last} --name new --jobs 1 --batch-size 1"
_PART = "backup --part {replica} --end-ts {last} --name part --jobs 1 --filter {name}"
_TIMES = "--start-ts {first} --end-ts {second}"
# Each command has its exit code. All are run on a chain of the backups `full` and `incr`.
COMMANDS = {
    _BACKUP: 0,
    _BACKUP + " --incremental --log-format json": 0,
    _BACKUP + " --filter {name} --progress plain": 0,
    _BACKUP + " --start-key {bound} --key-format hex --log-format json": 0,
    _BACKUP + " --filter {name}2": 2,
    _BACKUP.replace("{store}", "{locked}") + " --progress plain": 4,
    _BACKUP.replace("{store}", "{locked}") + " --log-format json": 4,
    _PART: 0,
    "seal part": 0,
    "merge incr --name merged --jobs 1": 0,
    "copy disk/repo disk/copy": 0,
    "prune --keep-last 1": 0,
    "delete incr": 0,
    "list": 0,
    "status": 0,
    "show incr": 0,
    "verify incr --level rows --jobs 1": 5,
    "verify incr --against {other} --jobs 1": 5,
    "get {name}_r1": 0,
    "scan --start-key {name}:{index} --limit 2": 0,
    "export --to out --filter {name} --jobs 1": 0,
    f"changes {_TIMES}": 0,
    f"undo {_TIMES}": 0,
    "restore --to out --jobs 1": 0,
    "restore --to out --log {log} --jobs 1 --log.crypter.key " + "6b" * 32: 0,
    "restore --pd {pd} --jobs 1": 0,
    "restore --pd {pd} --tidb {tidb} --filter {name} --jobs 1": 0,
}
_WITH_METRICS = "backup", "seal", "copy", "export", "merge", "prune", "restore", "status", "verify"


@dataclass
class Shop:
    folder: Path
    model: Json
    words: dict[str, object]
    needles: set[bytes]


def _make_store(path: Path, value: bytes, *, is_locked: bool = False):
    store, tidb = opened(path)
    with store:
        tidb.create_database(DATABASE)
        model = tidb.create_table(
            DATABASE, TABLE, index_info=[index(1, INDEX)], cache_table_status=0
        )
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
    return model, cuts[1:-1], times


@pytest.fixture(scope="module")
def shop(tmp_path_factory) -> Shop:
    folder = tmp_path_factory.mktemp("marked")
    model, cuts, (first, second, last) = _make_store(folder / "store", VALUE + b"new")
    _make_store(folder / "other", VALUE + b"other")
    _make_store(folder / "locked", VALUE, is_locked=True)
    checksums = []
    for name, ts in (("full", first), ("incr", second)):
        to = "--storage", folder / "repo", "--name", name, "--end-ts", ts, "--incremental"
        done = bkctl("backup", "--db", folder / "store", *to, "--jobs", 1, "--json", *KEY)
        assert done.code == 0, done.stderr
        checksums.append(int(done.document["crc64xor"], 16))
    log = LogWriter(folder / "log", START_TS, key=b"k" * 32).without_filter()
    log.put(row_key(model["id"], number(2)), row_v2({2: VALUE}), second + 1, second + 2)
    log.finish(last)
    replica = with_raft_log(folder / "store", eb(index_key(model["id"] + 9, 1, VALUE)))
    # The snapshot of a store is as readable as the store, and a log is spooled as it is stored.
    at_rest = "--db", replica, "--master-key", encrypt_store(replica).key_file
    words = {each: folder / each for each in ("store", "other", "locked", "log")} | {
        "first": first,
        "second": second,
        "last": last,
        "bound": cuts[0].hex(),
        "replica": shlex.join(map(str, at_rest)),
        "name": NAME,
        "index": INDEX,
    }
    return Shop(folder, model, words, needles(cuts, checksums))


@contextmanager
def _prepared(shop: Shop, folder: Path, command: str) -> Iterator[list[object]]:
    """Give `folder` a copy of the repository, start any servers, and yield the command's words."""
    shutil.copytree(shop.folder / "repo", folder / "disk/repo")
    words, name = dict(shop.words), command.split()[0]
    if name == "seal":
        done = bkctl(*shlex.split(_PART.format(**words)), "--storage", folder / "disk/repo", *KEY)
        assert done.code == 0, done.stderr
    with ExitStack() as servers:
        if "{tidb}" in command:
            opened(folder / "store-1")[0].close()
        if "{pd}" in command:
            cluster = servers.enter_context(Cluster(folder, stores=1))
            words["pd"] = cluster.pd_address
        if "{tidb}" in command:
            tidb = SqlServer(LivingTidb(cluster, [shop.model]).answer)
            words["tidb"] = servers.enter_context(tidb).address
        yield [
            *shlex.split(command.format(**words)),
            *(() if name == "copy" else ("--storage", "disk/repo")),
            *(("--metrics-file", "disk/metrics") if name in _WITH_METRICS else ()),
            *("--log-file", "disk/log", *KEY),
        ]


@pytest.mark.thorough
@pytest.mark.parametrize(
    "command", COMMANDS, ids=[f"{n}-{e.split()[0]}" for n, e in enumerate(COMMANDS)]
)
def test_a_command_leaves_nothing_readable_wherever_it_is_killed(shop, tmp_path, command):
    def run(moment: int) -> tuple[int, int]:
        with _prepared(shop, folder := tmp_path / str(moment), command) as words:
            outcome = run_until(moment, folder, words)
        leaks = leaks_in(folder / "disk", shop.needles)
        assert not leaks, "\n".join(map(str, leaks))
        return outcome

    code, changes = run(0)
    assert code == COMMANDS[command], (tmp_path / "0/shown").read_text()
    # Threads can change the number of changes, so only the first kill is certain to happen.
    moments = sorted({1 + changes * n // (KILLS + 1) for n in range(1, KILLS + 1)})
    codes = [run(moment)[0] for moment in moments]
    assert codes[0] == -signal.SIGKILL


@pytest.mark.parametrize(
    "encode",
    [
        bytes,
        lambda data: eb(b"odd" + eb(data)).hex().upper().encode(),
        lambda data: base64.b64encode(b"o" + eb(data)),
        lambda data: b"head" + zlib.compress(data),
        gzip.compress,
        lambda data: b"head" + zstandard.compress(data * 99),
    ],
)
def test_the_search_finds_encoded_marks(tmp_path, encode):
    for name, mark in enumerate((VALUE, TABLE.encode())):
        (tmp_path / str(name)).write_bytes(encode(mark))
    assert {name for name, _ in leaks_in(tmp_path, needles())} == {"0", "1"}


def test_the_search_finds_the_marks_in_a_plaintext_backup(shop, tmp_path):
    to = "--storage", tmp_path, "--name", "plain", "--end-ts", shop.words["last"], "--jobs", 1
    assert bkctl("backup", "--db", shop.folder / "store", *to).code == 0
    found = {Path(name).name for name, _ in leaks_in(tmp_path, shop.needles)}
    assert {"backupmeta", "report.json", *(each.name for each in tmp_path.rglob("*.sst"))} <= found
