"""Run bkctl and br as a user does, and compare what they wrote with SQL's answers."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from bkctl.codec.crc64 import crc64
from tests.integration.cluster import Cluster
from tests.integration.sql import DATABASE, Row, Truth, assert_same_rows

_PATIENCE = 900
_CSV_FIELD = re.compile(rb'(?:"((?:[^"\\]|\\.|"")*)"|([^,\r\n]*))(,|\r?\n)', re.DOTALL)
_CSV_ESCAPES = {b"\\0": b"\0", b"\\n": b"\n", b"\\r": b"\r", b"\\Z": b"\x1a"}


def run_bkctl(
    *words: object, exit_code: int | None = 0, patch: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run bkctl in a process of its own, and assert its exit code unless that is None.

    `patch` is Python code that the process runs first.
    """
    script = f"{patch}\nimport runpy\nrunpy.run_module('bkctl', run_name='__main__')"
    command = [sys.executable, *(("-c", script) if patch else ("-m", "bkctl")), *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=_PATIENCE)
    # Pytest shows this if the test fails.
    print("$ bkctl", *words, f"\n{done.stderr}")
    assert exit_code in (None, done.returncode), done.stdout[-2000:] + done.stderr[-2000:]
    return done


def bkctl(*words: object):
    """Run a command that must succeed, and return its JSON result."""
    return json.loads(run_bkctl(*words, "--json").stdout)


def br(cluster: Cluster, *words: object) -> None:
    """Run the cluster's version of br, which must succeed."""
    log = cluster.home / "br.log"
    command = [cluster.release.program("br"), *words, "--pd", cluster.pd, "--log-file", log]
    done = subprocess.run(
        [*map(str, command)],
        capture_output=True,
        text=True,
        timeout=_PATIENCE,
        env=os.environ | {"TMPDIR": str(cluster.home)},
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]


def log_checkpoint(log: Path) -> int:
    """Return the TSO up to which a log backup is complete, or 0."""
    files = log.glob("v1/global_checkpoint/*.ts")
    return max((int.from_bytes(file.read_bytes(), "little") for file in files), default=0)


def exported_rows(*source: object) -> dict[str, Counter[Row]]:
    """Export the database as CSV, and return the rows of each table that has any."""
    with tempfile.TemporaryDirectory() as directory:
        bkctl("export", *source, "--to", directory, "--format", "csv", "--filter", f"{DATABASE}.*")
        return rows_in(Path(directory))


def rows_in(directory: Path) -> dict[str, Counter[Row]]:
    """Return the rows of each table of a CSV export that has any."""
    tables: dict[str, Counter[Row]] = {}
    for path in directory.glob("*.csv"):
        _, *rows = _parse_csv(path.read_bytes())
        if rows:
            tables.setdefault(path.name.split(".")[1], Counter()).update(rows)
    return tables


def _parse_csv(text: bytes) -> list[Row]:
    rows, row = [], []
    for found in _CSV_FIELD.finditer(text):
        quoted, bare, separator = found.groups()
        if quoted is None:
            row.append(None if bare == b"\\N" else bare)
        else:
            row.append(re.sub(rb'(?s)\\.|""', lambda m: _CSV_ESCAPES.get(m[0], m[0][1:]), quoted))
        if separator != b",":
            rows.append(tuple(row))
            row = []
    return rows


def assert_exports(truth: Truth, *source: object) -> None:
    """Assert that an export from a backup or from stores has exactly the true rows."""
    exported = exported_rows(*source)
    assert sorted(exported) == sorted(name for name, table in truth.tables.items() if table.rows)
    for name, rows in exported.items():
        assert_same_rows(name, rows, truth.tables[name].rows)


def assert_backup_equals(truth: Truth, storage: Path, name: str = "latest") -> None:
    """Assert that a backup chain is valid, and has the true rows and index entries."""
    bkctl("verify", name, "--storage", storage, "--level", "deep")
    assert_exports(truth, name, "--storage", storage)
    assert_checksums(truth, storage, name)


def assert_checksums(truth: Truth, storage: Path, name: str = "latest") -> None:
    """Assert that the pairs of a backup chain have the checksums that TiDB computed."""
    ids = {id: name for name, table in truth.tables.items() for id in table.ids}
    bounds = ("--start-key", f"t{min(ids)}", "--end-key", f"t{max(ids) + 1}")
    done = run_bkctl(
        "scan", name, "--storage", storage, "--limit", 0, "--json", *bounds, exit_code=None
    )
    scanned = json.loads(done.stdout)
    # The backups of br do not cover the IDs between the tables.
    assert done.returncode == (3 if scanned["not_covered"] else 0)
    checksums = dict.fromkeys(truth.tables, (0, 0))
    for pair in scanned["pairs"]:
        key = bytes.fromhex(pair["key"])
        if table := ids.get(int.from_bytes(key[1:9], "big") - 2**63):
            xored, count = checksums[table]
            checksums[table] = (xored ^ crc64(key + bytes.fromhex(pair["value"])), count + 1)
    expected = {name: table.checksum for name, table in truth.tables.items()}
    assert checksums == expected, f"the checksums differ: {checksums} and {expected}"


def back_up_and_check(cluster: Cluster, storage: Path, *options: object):
    """Take the next backup of a running cluster, compare it with SQL, and return its report."""
    source = [*cluster.db_options, "--pd", cluster.pd]
    report = bkctl("backup", *source, "--storage", storage, "--incremental", *options)
    with cluster.sql() as sql:
        assert_backup_equals(sql.truth(report["end_ts"]), storage)
    return report
