"""Checks that no command opens RocksDB in its own process, which a corrupt file could crash."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import bkctl
from tests.tidb.stores import opened

# Each of these is called only by a worker or a helper process. The benchmark builds its own stores.
SUBPROCESS_MODULES = {
    "bench/stores.py",
    "raft/raft_apply/apply_process.py",
    "raft/raft_apply/encrypted_kv.py",
    "raft/raft_log/rocksdb_wal.py",
    "verify/jobs/worker.py",
    "mvcc/check/known_keys.py",
    "mvcc/check/lost_values.py",
}
SUBPROCESS_PACKAGES = ("raft/raft_apply/", "source/worker/", "store/")
OPENS = re.compile(r"\b(open_database|Rdict|RocksKv|NewStore|Database|flush_logs_in_process)\(")

RUN = """
import json, os, sys, rocksdict
real, main = rocksdict.Rdict, os.getpid()
class Guarded:
    def __call__(self, *arguments, **options):
        if os.getpid() == main:
            sys.exit("RocksDB was opened in the main process")
        return real(*arguments, **options)
    def __getattr__(self, name):
        return getattr(real, name)
rocksdict.Rdict = Guarded()
from bkctl.cli import app
for command in json.loads(sys.argv[1]):
    print("running", command, file=sys.stderr, flush=True)
    try:
        app(command, prog_name="bkctl")
    except SystemExit as e:
        assert not e.code, e.code
"""


def test_only_known_modules_open_a_database() -> None:
    root = Path(bkctl.__file__).parent
    found = {
        str(each.relative_to(root)) for each in root.rglob("*.py") if OPENS.search(each.read_text())
    }
    assert {
        each for each in found if not each.startswith(SUBPROCESS_PACKAGES)
    } <= SUBPROCESS_MODULES


@pytest.mark.thorough
def test_commands_that_read_or_build_stores_leave_rocksdb_to_subprocesses(tmp_path: Path) -> None:
    store, tidb = opened(tmp_path / "store")
    with store:
        store.set_regions([(2, b"", b"", 3)])
        tidb.create_database("shop")
        table_id, start = tidb.create_table("shop", "orders")["id"], str(tidb.mark())
        tidb.insert(table_id, 1, b"row")
        end = str(tidb.mark())
    db, storage = ["--db", "store"], ["--storage", str(tmp_path / "backups")]
    regions = ["--region-map", "store"]
    commands = [
        ["changes", *db, "--start-ts", start],
        ["undo", *db, "--start-ts", start, "--end-ts", end],
        ["export", *db, "--to", str(tmp_path / "rows"), "--dry-run"],
        ["regions", *db],
        ["ranges", *db, *regions],
        ["doctor", *db],
        ["backup", *db, *regions, *storage, "--end-ts", start],
        ["backup", *db, *regions, *storage, "--incremental"],
        ["verify", *storage, "--against", "store", *regions],
        ["merge", *storage],
        ["restore", *storage, "--to", "restored"],
    ]
    done = subprocess.run(
        [sys.executable, "-c", RUN, json.dumps(commands)],
        cwd=tmp_path,
        env=os.environ
        | {"OPENBLAS_NUM_THREADS": "1", "JE_ARROW_MALLOC_CONF": "background_thread:false"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("running") >= len(commands)
