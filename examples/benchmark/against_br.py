"""Compare bkctl with br on a scratch cluster. This program changes and DROPS the database.

    python -m examples.benchmark.against_br --pd HOST:PORT --tidb HOST:PORT --br PATH \\
        --database tpcc --storage DIR

PD, TiKV and TiDB must run on this machine, as this user. The SQL user is root, without a password,
and the database has the tables of `go-tpc tpcc prepare`. The tools take turns, in reverse order
every second round.

    backups   Each round takes a full backup of the idle cluster. It then runs a workload at a fixed
              rate: alone, and during each tool's repeated full backups. Last, it takes an
              incremental backup of those changes. With --wal, the stores' WALs are filled before
              each tool's turn, because a flush empties them.
    restores  Each round drops and restores the database, and then one table, from each tool's last
              full backup. The tables must then have as many pairs and bytes as at that time.

Both tools write zstd level 1, which is bkctl's default, and run their default checks. DIR keeps
each tool's last backups.
"""

from __future__ import annotations

import argparse
import math
import shutil
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Protocol

from bkctl.bench.measure import Measured, run_bkctl, run_measured
from bkctl.clients.sql import SqlClient, SqlServer
from bkctl.errors import BkctlError
from bkctl.tidb.schema.ddl import quoted
from examples.benchmark.local_cluster import KINDS, Cost, LocalCluster
from examples.benchmark.tpcc_workload import Workload

_AFTER_BACKUP_SECONDS = 1.0
# TiKV checks the sizes of Regions that have received data every ten seconds.
_AFTER_RESTORE_SECONDS = 10.0
_WARM_UP_SECONDS = 3.0
_NO_BACKUP = "No backup"


class Tool(Protocol):
    """A backup program, with its settings."""

    name: str

    def back_up(self, path: Path, base: Path | None = None) -> Measured:
        """Back up the cluster into `path`: all of it, or the changes since the sibling `base`."""

    def restore(self, path: Path, table: str | None) -> Measured:
        """Restore the database, or one of its tables, from the full backup in `path`."""


class Bkctl:
    """Runs bkctl with as many workers as the stores have threads for br's backups."""

    def __init__(self, options: argparse.Namespace, cluster: LocalCluster, *flags: str) -> None:
        self.name, self._options, self._flags = " ".join(("bkctl", *flags)), options, flags
        self._stores = cluster.tikv_setting("storage.data-dir")
        self._jobs = options.jobs or sum(map(int, cluster.tikv_setting("backup.num-threads")))

    def back_up(self, path: Path, base: Path | None = None) -> Measured:
        arguments = ["backup", *self._stores, "--region-map", "store", *self._flags]
        return self._run([*arguments, *(["--incremental"] if base else [])], path)

    def restore(self, path: Path, table: str | None) -> Measured:
        tables = f"{self._options.database}.{table or '*'}"
        return self._run(["restore", "--tidb", self._options.tidb, "--filter", tables], path)

    def _run(self, arguments: Sequence[str], path: Path) -> Measured:
        where = ["--storage", path.parent, "--name", path.name, "--pd", self._options.pd]
        how = ["--jobs", self._jobs, "--progress", "none"]
        return run_bkctl([*arguments, *where, *how], self._options.storage)


class Br:
    """Runs br, and remembers the timestamp of each backup."""

    name = "br"

    def __init__(self, options: argparse.Namespace, sql: SqlClient) -> None:
        self._options, self._sql = options, sql
        self._timestamps: dict[Path, int] = {}

    def back_up(self, path: Path, base: Path | None = None) -> Measured:
        now = self._timestamps[path] = int(self._sql.rows("SHOW MASTER STATUS")[0][1])
        arguments = ["backup", "full", "--backupts", now, "--compression-level", "1"]
        since = ["--lastbackupts", self._timestamps[base]] if base else []
        return self._run([*arguments, *since], path)

    def restore(self, path: Path, table: str | None) -> Measured:
        what = ["table", "--table", table] if table else ["db"]
        return self._run(["restore", *what, "--db", self._options.database], path)

    def _run(self, arguments: Sequence[object], path: Path) -> Measured:
        folder = self._options.storage
        where = ["--storage", f"local://{path}", "--pd", self._options.pd]
        command = [self._options.br, *arguments, *where, "--log-file", folder / "br.log"]
        return run_measured(f"br {arguments[0]}", command, folder)


@dataclass
class Results:
    """The samples: by operation and tool, and for the workload by the tool that was running."""

    costs: dict[tuple[str, str], list[Cost]] = field(default_factory=lambda: defaultdict(list))
    sizes: dict[tuple[str, str], list[int]] = field(default_factory=lambda: defaultdict(list))
    latencies: dict[str, list[list[float]]] = field(default_factory=lambda: defaultdict(list))
    loaded_walls: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))


class Comparison:
    """Runs the tools in turn, and collects the `results`."""

    def __init__(
        self,
        options: argparse.Namespace,
        sql: SqlClient,
        cluster: LocalCluster,
        tools: Sequence[Tool],
    ) -> None:
        self._options, self._sql, self._cluster, self._tools = options, sql, cluster, tools
        self.results = Results()
        self._backed_up: dict[str, tuple[int, int]] = {}

    def backups(self) -> None:
        """Measure full and incremental backups, and the workload's latency."""
        options = self._options
        with Workload(SqlServer.at(options.tidb), options.database, options.rate) as workload:
            with workload.running([]):
                time.sleep(_WARM_UP_SECONDS)
            for tools in self._rounds():
                self._full_backups(tools)
                self._fill_wals()
                with workload.running(self._new_latencies(_NO_BACKUP)):
                    time.sleep(options.seconds)
                for tool in tools:
                    self._back_up_under_load(tool, workload)
                for tool in tools:
                    base = self._path(tool, "full")
                    self._back_up("Incremental backup", tool, base.with_name("changes"), base)

    def restores(self) -> None:
        """Measure restores of the database and of one table, and leave the database restored."""
        database, table = self._options.database, self._options.table
        if not self._backed_up:
            self._full_backups(self._tools)
        expected = self._backed_up
        steps = [
            ("Restore of the database", None, f"DATABASE {quoted(database)}"),
            (f"Restore of `{table}`", table, f"TABLE {quoted(database, table)}"),
        ]
        for tools in self._rounds():
            self._cluster.measure_idle_load()
            for operation, selected, dropped in steps:
                for tool in tools:
                    self._sql.rows(f"DROP {dropped}")
                    run = partial(tool.restore, self._path(tool, "full"), selected)
                    self._measure(operation, tool, run, _AFTER_RESTORE_SECONDS)
                    wanted = {selected: expected[selected]} if selected else expected
                    if (found := self._count_pairs(selected)) != wanted:
                        raise BkctlError(f"{tool.name} restored {found} instead of {wanted}")

    def _full_backups(self, tools: Sequence[Tool]) -> None:
        """Replace each tool's backups with a full one of the idle cluster."""
        self._fill_wals()
        self._backed_up = self._count_pairs(None)
        self._cluster.measure_idle_load()
        for tool in tools:
            path = self._path(tool, "full")
            if path.parent.exists():
                shutil.rmtree(path.parent)
            self._back_up("Full backup", tool, path)

    def _fill_wals(self) -> None:
        """Overwrite one row until each store has as much WAL as --wal says."""
        if not self._options.wal:
            return
        stores = list(map(Path, self._cluster.tikv_setting("storage.data-dir")))
        table = quoted(self._options.database, "filler")
        self._sql.rows(f"CREATE TABLE IF NOT EXISTS {table} (id INT PRIMARY KEY, body LONGBLOB)")
        for _ in range(4 * self._options.wal):
            sizes = (sum(each.stat().st_size for each in s.glob("db/*.log")) for s in stores)
            if min(sizes) >> 20 >= self._options.wal:
                self._sql.rows(f"DELETE FROM {table}")
                return
            self._sql.rows(f"REPLACE INTO {table} VALUES (1, REPEAT(RANDOM_BYTES(1024), 2048))")
        raise BkctlError("TiKV does not keep that much WAL; specify a lower --wal")

    def _rounds(self) -> Iterator[Sequence[Tool]]:
        for number in range(self._options.runs):
            yield self._tools[::-1] if number % 2 else self._tools

    def _path(self, tool: Tool, name: str) -> Path:
        return self._options.storage / tool.name / name

    def _new_latencies(self, name: str) -> list[float]:
        self.results.latencies[name].append([])
        return self.results.latencies[name][-1]

    def _back_up(self, operation: str, tool: Tool, path: Path, base: Path | None = None) -> None:
        self._fill_wals()
        self._measure(operation, tool, partial(tool.back_up, path, base), _AFTER_BACKUP_SECONDS)
        size = sum(each.stat().st_size for each in path.rglob("*") if each.is_file())
        self.results.sizes[operation, tool.name].append(size)

    def _back_up_under_load(self, tool: Tool, workload: Workload) -> None:
        self._fill_wals()
        path = self._options.storage / "under-load" / "full"
        latencies, walls = self._new_latencies(tool.name), []
        while sum(walls) < self._options.seconds:
            with workload.running(latencies):
                walls.append(tool.back_up(path).wall)
            shutil.rmtree(path.parent)
        self.results.loaded_walls[tool.name] += walls

    def _measure(
        self, operation: str, tool: Tool, run: Callable[[], Measured], aftermath: float
    ) -> None:
        cost = self._cluster.cost(run, aftermath)
        self.results.costs[operation, tool.name].append(cost)
        print(_cost_row((operation, tool.name), [cost], []), file=sys.stderr)

    def _count_pairs(self, table: str | None) -> dict[str, tuple[int, int]]:
        """Return the number and bytes of the key-value pairs of `table`, or of each table.

        Checksums are omitted, because they change with a table's ID.
        """
        database = self._options.database
        names = [(table,)] if table else self._sql.rows(f"SHOW TABLES FROM {quoted(database)}")
        listed = ", ".join(quoted(database, name) for (name,) in names)
        found = self._sql.rows(f"ADMIN CHECKSUM TABLE {listed}")
        return {name: (pairs, size) for _, name, _, pairs, size in found}


def percentile(values: Sequence[float], percent: int) -> float:
    """Return the smallest value that is not exceeded by `percent` percent of the values."""
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1]


def markdown(results: Results) -> str:
    """Return a table of the median costs, and one of the latencies if they were measured."""
    lines = [
        "| Operation | Tool | Wall s | CPU s | Tool's | TiKV's | TiDB's | PD's | Output MB |",
        "|---|---|" + "---:|" * 7,
    ]
    for key, costs in results.costs.items():
        lines.append(_cost_row(key, costs, results.sizes[key]))
    if results.latencies:
        lines += ["", "| During | Transactions | p50 ms | p99 ms | Wall s of a backup |"]
        lines.append("|---|" + "---:|" * 4)
    for name, rounds in results.latencies.items():
        every = [each * 1000 for latencies in rounds for each in latencies]
        tails = [percentile(latencies, 99) * 1000 for latencies in rounds]
        walls = results.loaded_walls.get(name)
        cells = [name, f"{len(every):,}", f"{percentile(every, 50):.0f}"]
        cells.append(f"{percentile(every, 99):.0f}{_extremes(tails, 0)}")
        lines.append(f"| {' | '.join(cells)} | {_spread(walls) if walls else ''} |")
    return "\n".join(lines)


def _cost_row(names: tuple[str, str], costs: Sequence[Cost], sizes: Sequence[int]) -> str:
    parts = [[each.own.cpu for each in costs]]
    parts += [[each.servers[kind] for each in costs] for kind in KINDS]
    cells = [*names, _spread([each.own.wall for each in costs])]
    cells.append(_spread([each.cpu for each in costs]))
    cells += [f"{statistics.median(part):.1f}" for part in parts]
    cells.append(f"{statistics.median(sizes) / 1e6:.1f}" if sizes else "")
    return f"| {' | '.join(cells)} |"


def _spread(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.1f}{_extremes(values, 1)}"


def _extremes(values: Sequence[float], digits: int) -> str:
    return f" ({min(values):.{digits}f}-{max(values):.{digits}f})" if len(values) > 1 else ""


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--pd", required=True, metavar="HOST:PORT")
    add("--tidb", required=True, metavar="HOST:PORT")
    add("--br", required=True, metavar="PATH")
    add("--database", required=True, help="the TPC-C database, which is changed and dropped")
    add("--storage", required=True, metavar="DIR", type=Path, help="a new directory for backups")
    add("--table", default="customer", help="the table to restore (default: customer)")
    add("--only", choices=("backups", "restores"), help="leave out the other half")
    add("--runs", type=int, default=3, help="the number of rounds (default: 3)")
    add("--rate", type=float, default=40, help="transactions per second (default: 40)")
    add("--seconds", type=float, default=15, help="the least length of a workload (default: 15)")
    add("--wal", type=int, default=0, metavar="MIB", help="the least WAL of each store")
    add("--jobs", type=int, help="bkctl's --jobs (default: the stores' backup.num-threads)")
    options = parser.parse_args(arguments)
    if min(options.runs, options.rate, options.seconds) < 1:
        parser.error("--runs, --rate and --seconds must be at least 1")
    if not shutil.which(options.br):
        parser.error(f"--br {options.br} is not a program")
    options.storage = options.storage.resolve()
    try:
        options.storage.mkdir(parents=True)
    except OSError as e:
        parser.error(f"cannot create {options.storage}: {e.strerror}; specify a new directory")
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the program and return its exit code."""
    options, results = _parse(arguments), Results()
    try:
        with SqlClient(SqlServer.at(options.tidb)) as sql:
            sql.rows(f"SELECT 1 FROM {quoted(options.database, options.table)} LIMIT 1")
            cluster = LocalCluster(sql)
            tools = Bkctl(options, cluster), Bkctl(options, cluster, "--flush"), Br(options, sql)
            comparison = Comparison(options, sql, cluster, tools)
            results = comparison.results
            with cluster.without_background_jobs():
                if options.only != "restores":
                    comparison.backups()
                if options.only != "backups":
                    comparison.restores()
    except BkctlError as e:
        print(f"against_br: {e}", file=sys.stderr)
        return e.exit_code
    finally:
        if results.costs:
            print(markdown(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())
