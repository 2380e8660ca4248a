"""One table with an accident, in a store, in backups and in a log, and the ways to read it.

The rows 1, 2 and 11 are `old` at `before`. One transaction then makes 1 and 11 `new`, and row 11 is
in a second Region. Each reader returns the exit code, and what it has delivered.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from bkctl.commands.history import undo as undo_command
from bkctl.commands.history import undo_unseen
from bkctl.history.undo.rules import live_table
from tests.support.br.log_writer import LogWriter
from tests.support.console import Outcome, bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.sql import SqlServer
from tests.tidb.living import LivingTidb
from tests.tidb.made import column, number, row_key, row_v2
from tests.tidb.stores import opened
from tests.verdict.advice import PREVIEW, checked_advice

BEFORE = {1: "old", 2: "old", 11: "old"}
AFTER = {1: "new", 2: "old", 11: "new"}
_FINISHED = 0, 7, 8
TABLE = "--filter", "shop.t"
JOB_COLUMNS = [
    column(1, "id", 515, 8),
    column(2, "table_name"),
    column(3, "table_id", 0, 8),
    column(4, "status"),
]


def job_row(table_id: int, status: bytes, name: bytes = b"former_name") -> bytes:
    """Return a row of mysql.tidb_import_jobs."""
    return row_v2({2: name, 3: table_id.to_bytes(8, "little"), 4: status})


class Scene:
    """The store, and in `source` the options with which the readers read its data.

    `import_statuses` are those of a job that imports into the table, at `before` and at `after`.
    """

    def __init__(
        self,
        folder: Path,
        monkeypatch,
        *,
        has_gap: bool = False,
        import_statuses: tuple[bytes, ...] = (),
    ) -> None:
        self.folder, self.monkeypatch = folder, monkeypatch
        self.store, self.repo = folder / "store", folder / "repo"
        store, tidb = opened(self.store)
        with store:
            tidb.create_database("shop")
            self.model = tidb.create_table("shop", "t", cache_table_status=0)
            cuts = self.key(10), self.key(99)
            regions = [(2, b"", cuts[0], 3), (4, *cuts, 5), (6, cuts[1], b"", 7)]
            store.set_regions(regions[::2] if has_gap else regions)
            for handle in BEFORE:
                tidb.insert(self.model["id"], handle, b"old")
            if import_statuses:
                tidb.insert(
                    tidb.create_table("shop", "other", cache_table_status=0)["id"],
                    1,
                    b"other table's row",
                )
                self.job_table = tidb.create_table("mysql", "tidb_import_jobs", cols=JOB_COLUMNS)
                tidb.create_table("mysql", "tidb_global_task")
                job = row_key(self.job_table["id"], number(1))
                tidb.put(job, job_row(self.model["id"], import_statuses[0]))
            self.before = tidb.mark()
            self.txn = tidb.ts = self.before + 10
            for key in self.key(1), self.key(11):
                store.must_prewrite_put(key, row_v2({2: b"new"}), self.key(1), self.txn)
                store.must_commit(key, self.txn, self.txn + 1)
            if len(set(import_statuses)) > 1:
                tidb.ts += 10
                tidb.put(job, job_row(self.model["id"], import_statuses[1]))
            self.after = tidb.mark()
        monkeypatch.chdir(folder)  # A way out can be an export into the working directory.
        self.source: tuple[object, ...] = "--storage", self.repo
        self.backup: tuple[str, ...] = ()
        self.at: tuple[object, ...] = ()

    @contextlib.contextmanager
    def afresh(self) -> Iterator[None]:
        """Undo, after the block, whatever a reader has written or recorded."""
        shutil.copytree(self.folder, kept := self.folder.with_name("kept"))
        yield
        shutil.rmtree(self.folder)
        kept.rename(self.folder)
        self.monkeypatch.chdir(self.folder)

    def key(self, handle: int) -> bytes:
        return row_key(self.model["id"], number(handle))

    def back_up(self, name: str, end_ts: int, *options: object, repo: Path | None = None) -> Path:
        words = "--db", self.store, "--storage", repo or self.repo, "--name", name
        done = bkctl("backup", *words, "--end-ts", end_ts, "--gc-safe-point", 1, *options)
        assert done.code == 0, done.stderr
        return (repo or self.repo) / name

    def backups(self, *options: object) -> None:
        """Take the backup `full` before the accident, and the incremental one `night` after it."""
        self.back_up("full", self.before, *options)
        self.back_up("night", self.after, "--incremental", *options)

    def log(self, handles: tuple[int, ...] = (1, 11)) -> LogWriter:
        """Take the backup `full`, and return the unfinished log of the accident, which is read."""
        self.back_up("full", self.before)
        log = LogWriter(self.folder / "log", self.before - 1)
        for handle in handles:
            log.put(self.key(handle), row_v2({2: b"new"}), self.txn, self.txn + 1)
        self.source += "--log", log.folder
        self.at = "--at", self.after
        return log

    def run(self, *words: object) -> tuple[str, Outcome]:
        """Run a command, and then the first that it prints. Return the codes, such as `5>8`.

        A preview is skipped. The advice of every refusal is checked.
        """
        codes = [(done := bkctl(*words)).code]
        while done.code not in _FINISHED and len(codes) < 4:
            if not (advice := checked_advice(words, done.stderr)):
                break
            words = next(command for purpose, command in advice if purpose != PREVIEW)
            codes.append((done := bkctl(*words)).code)
        return ">".join(map(str, codes)), done

    def read(self, command: str, *words: object) -> tuple[str, Outcome]:
        """Run a reading command, and check that its JSON status fits its exit code."""
        codes, done = self.run(command, *self.backup, *self.source, *self.at, *words, "--json")
        if command != "scan" and done.code in _FINISHED and "--dry-run" not in words:
            assert done.document["status"] == ("partial" if done.code else "ok")
        return codes, done


type Rows = dict[int, str]
type Reader = Callable[[Scene], tuple[str, Rows]]


def _rows_in(pairs: dict[bytes, bytes]) -> Rows:
    own = (key for key, value in pairs.items() if key[9:11] == b"_r" and len(value) < 16)
    return {key[-1]: pairs[key][-3:].decode() for key in own}


def _exported(folder: Path) -> Rows:
    lines = (line for file in folder.rglob("*.csv") for line in file.read_text().splitlines())
    return {int(e[1]): e[2] for e in map(re.compile(r'"?(\d+)"?,"(\w+)"').fullmatch, lines) if e}


def _export_of(scene: Scene, *source: object) -> Rows:
    """Return the rows in a command's result, whatever that has inherited."""
    anyway = "--allow-gaps", "--skip-damaged", "--overrule", "findings"
    bkctl("export", *source, *TABLE, *anyway, "--format", "csv", "--to", scene.folder / "rows")
    return _exported(scene.folder / "rows")


def export(scene: Scene):
    codes, _ = scene.read("export", *TABLE, "--format", "csv", "--to", scene.folder / "out")
    return codes, _exported(scene.folder / "out") | _exported(scene.folder / "out-readable")


def get(scene: Scene):
    options = *scene.backup, *scene.source, *scene.at, "--value-only"
    codes, done = scene.run("get", scene.key(1).hex(), *options)
    return codes, {1: done.stdout[-3:]} if done.stdout else {}


def scan(scene: Scene):
    keys = "--start-key", scene.key(0).hex(), "--end-key", scene.key(99).hex()
    codes, done = scene.read("scan", *keys)
    pairs = done.document["pairs"] if codes[-1] in "0378" else []
    return codes, _rows_in({bytes.fromhex(e["key"]): bytes.fromhex(e["value"]) for e in pairs})


def restore_to_directory(scene: Scene):
    codes, _ = scene.read("restore", "--to", scene.folder / "out")
    return codes, _export_of(scene, "--db", scene.folder / "out")


def restore_to_cluster(scene: Scene):
    with Cluster(scene.folder / "cluster", stores=1) as cluster:
        return scene.read("restore", "--pd", cluster.pd_address)[0], _rows_in(cluster.contents())


def restore_to_tidb(scene: Scene):
    opened(scene.folder / "cluster" / "store-1")[0].close()
    with (
        Cluster(scene.folder / "cluster", stores=1) as cluster,
        SqlServer(LivingTidb(cluster, [scene.model]).answer) as sql,
    ):
        codes, _ = scene.read("restore", *TABLE, "--pd", cluster.pd_address, "--tidb", sql.address)
        return codes, _rows_in(cluster.contents())


def restore_as_new(scene: Scene):
    shutil.copytree(scene.store, scene.folder / "cluster" / "store-1")
    with Cluster(scene.folder / "cluster", stores=1) as cluster:
        for handle in BEFORE:
            cluster.commit(scene.key(handle), cluster.now(), cluster.now(), row_v2({2: b"bad"}))
        codes, _ = scene.read("restore", *TABLE, "--pd", cluster.pd_address, "--as-new")
        return codes, {
            n: value for n, value in _rows_in(cluster.contents()).items() if value != "bad"
        }


def merge(scene: Scene):
    codes, _ = scene.read("merge", "--name", "merged")
    return codes, _export_of(scene, "--storage", scene.repo / "merged", *scene.source[2:])


def changes(scene: Scene):
    times = "--start-ts", scene.before, "--end-ts", scene.after
    codes, done = scene.run("changes", *scene.source, *times, *TABLE, "--format", "jsonl")
    rows = [json.loads(line)["after"] for line in done.stdout.splitlines()]
    return codes, {int(row["id"]): row["v"] for row in rows}


def undo(scene: Scene, *, applies: bool = False):
    applied, options = [], ()
    if applies:
        tidb, patch = SimpleNamespace(rows=lambda query: []), scene.monkeypatch.setattr
        patch(undo_command, "SqlClient", lambda *_: contextlib.nullcontext(tidb))
        patch(live_table, "LiveTables", lambda sql: None)
        patch(undo_command, "_apply", lambda sql, plan, **_: applied.append(plan))
        # The fake has no later writes that a log could lack.
        patch(undo_unseen, "_reaches_present", lambda history: True)
        options = "--tidb", "127.0.0.1:1", "--apply"
    times = "--start-ts", scene.before, "--end-ts", scene.after
    codes, done = scene.run("undo", *scene.source, *times, *TABLE, "--json", *options)
    assert len(applied) == (applies and codes[-1] in "078"), done.stderr
    statements = done.document["statements"] if done.stdout else []
    found = (re.search(r"= 'old' WHERE `id` = (\d+) .* '(\w+)'$", e["sql"]) for e in statements)
    return codes, {int(each[1]): each[2] for each in found}


READERS: dict[str, Reader] = {
    "get": get,
    "scan": scan,
    "export": export,
    "restore --to": restore_to_directory,
    "restore --pd": restore_to_cluster,
    "restore --tidb": restore_to_tidb,
    "merge": merge,
    "changes": changes,
    "undo": undo,
    "restore --as-new": restore_as_new,
    "undo --apply": partial(undo, applies=True),
}
