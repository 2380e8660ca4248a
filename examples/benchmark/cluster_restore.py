#!/usr/bin/env python3
"""Measure restores into a running cluster. Use a scratch cluster: this program writes to it.

    python examples/benchmark/cluster_restore.py MODE --backup DIR --pd HOST:PORT ...

DIR is the directory of one full backup that bkctl took, such as backups/20261123T101500.000Z-full.

    table    Restores one table with `bkctl restore --tidb` and with `br restore table`, in turn,
             and drops its database after each run. That database must not exist at the start.
             The stores must be able to read DIR, because br lets them download the files.
    empty    Runs `bkctl restore --pd` once. The cluster must be empty, and TiDB never started.
    as-new   Runs `bkctl restore --as-new --dry-run` for one table, in the cluster that the backup
             was taken from. It changes nothing.

CPU time and memory are those of bkctl or br alone, without the servers. `restore --tidb` ends with
ADMIN CHECK TABLE, and br does not, so its time is also shown and subtracted. The SQL user is root,
without a password.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from bkctl.bench.measure import Measured, run_bkctl, run_measured
from bkctl.errors import BkctlError, UsageError
from bkctl.tidb.schema.ddl import quoted
from bkctl.tikv.sql import SqlClient, SqlServer

Sample = tuple[str, float, Measured | None]
"""A row's name, the wall time of one run, and the measurements of its process if it has one."""


def restore_table(options: argparse.Namespace, folder: Path) -> Iterator[Sample]:
    """Yield the samples of bkctl and br, in reverse order every second round."""
    database, table = options.table.split(".")
    own = [*_restore(options), "--tidb", options.tidb, "--filter", options.table]
    br = [options.br, "restore", "table", "--pd", options.pd, "--db", database, "--table", table]
    br += ["--storage", f"local://{options.backup}", "--log-file", folder / "br.log"]
    tools: list[tuple[str, Callable[[], Measured]]] = [
        ("bkctl restore --tidb", lambda: run_bkctl(own, folder)),
        ("br restore table", lambda: run_measured("br", br, folder)),
    ]
    row_counts = set()
    with SqlClient(SqlServer.at(options.tidb)) as sql:
        if database.lower() in {name.lower() for (name,) in sql.rows("SHOW DATABASES")}:
            raise UsageError(f"the database {database} exists; use a cluster without it")
        for number in range(options.runs):
            for name, run in tools if number % 2 == 0 else tools[::-1]:
                measured = run()
                row_counts.add(sql.rows(f"SELECT COUNT(*) FROM {quoted(database, table)}")[0][0])
                if len(row_counts) > 1:
                    raise BkctlError(f"the restored row counts differ: {sorted(row_counts)}")
                sql.rows(f"DROP DATABASE {quoted(database)}")
                yield name, measured.wall, measured
                if name.startswith("bkctl"):
                    check = json.loads(measured.stdout)["check_seconds"]
                    yield "its ADMIN CHECK TABLE", check, None
                    yield f"{name} without that check", measured.wall - check, None


def restore_into_empty(options: argparse.Namespace, folder: Path) -> Iterator[Sample]:
    """Yield the sample of a restore of the entire backup, after which the cluster is not empty."""
    measured = run_bkctl(_restore(options), folder)
    yield "bkctl restore --pd", measured.wall, measured


def plan_as_new(options: argparse.Namespace, folder: Path) -> Iterator[Sample]:
    """Yield the samples of a dry run that compares one table of the backup with the cluster."""
    arguments = [*_restore(options), "--as-new", "--dry-run", "--filter", options.table]
    for _ in range(options.runs):
        measured = run_bkctl(arguments, folder)
        yield "bkctl restore --as-new --dry-run", measured.wall, measured


MODES = {"table": restore_table, "empty": restore_into_empty, "as-new": plan_as_new}


def _restore(options: argparse.Namespace) -> list[object]:
    source = [options.backup.name, "--storage", options.backup.parent]
    return ["restore", *source, "--pd", options.pd, "--jobs", options.jobs, "--progress", "none"]


def markdown(samples: Sequence[Sample]) -> str:
    """Return a table with the medians of each row's samples."""
    rows: dict[str, list[Sample]] = defaultdict(list)
    for sample in samples:
        rows[sample[0]].append(sample)
    lines = ["| | runs | wall s | min-max | CPU s | MiB |", "| --- |" + " ---: |" * 5]
    for name, found in rows.items():
        walls = [wall for _, wall, _ in found]
        processes = [measured for _, _, measured in found if measured]
        cells = [name, str(len(walls)), f"{statistics.median(walls):.1f}"]
        cells.append(f"{min(walls):.1f}-{max(walls):.1f}")
        if processes:
            cells.append(f"{statistics.median(each.cpu for each in processes):.1f}")
            cells.append(str(max(each.peak for each in processes) >> 20))
        else:
            cells += ["", ""]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("mode", choices=MODES)
    parser.add_argument("--backup", required=True, metavar="DIR", type=Path)
    parser.add_argument("--pd", required=True, metavar="HOST:PORT")
    parser.add_argument("--tidb", metavar="HOST:PORT", help="required by the mode table")
    parser.add_argument("--br", metavar="PATH", help="required by the mode table")
    parser.add_argument("--table", metavar="DB.TABLE", default="shop.orders")
    parser.add_argument("--jobs", type=int, default=2, help="bkctl's --jobs (default: 2)")
    parser.add_argument("--runs", type=int, default=3, help="the number of rounds (default: 3)")
    options = parser.parse_args(arguments)
    if options.mode == "table" and not (options.tidb and options.br):
        parser.error("the mode table requires --tidb and --br")
    if options.table.count(".") != 1:
        parser.error("--table must have the form DB.TABLE")
    if options.runs < 1:
        parser.error("--runs must be at least 1")
    if not (options.backup / "backupmeta").is_file():
        parser.error(f"{options.backup} has no backupmeta; specify the directory of one backup")
    options.backup = options.backup.resolve()
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the program and return its exit code."""
    options = _parse(arguments)
    samples = []
    try:
        with tempfile.TemporaryDirectory() as folder:
            for sample in MODES[options.mode](options, Path(folder)):
                print(f"{sample[0]}: {sample[1]:.1f} s", file=sys.stderr)
                samples.append(sample)
    except BkctlError as e:
        print(f"cluster_restore: {e}", file=sys.stderr)
        return e.exit_code
    print(markdown(samples))
    return 0


if __name__ == "__main__":
    sys.exit(main())
