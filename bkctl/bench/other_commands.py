"""Define the commands that a benchmark measures beside backup: restore, verify, export and scan.

They read a full backup that the benchmark has taken, or the store itself.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any

from msgspec import Struct

from bkctl.bench.comparison import BenchmarkInput
from bkctl.bench.measure import run_bkctl
from bkctl.bench.results import EXPORT, RESTORE, SCAN, VERIFY, BenchmarkRun
from bkctl.tidb.tablecodec import table_of

SCAN_ROWS = 100_000


class Command(Struct, frozen=True):
    """A bkctl command to measure.

    - `name`: the command with the options that distinguish it, and without any path.
    - `arguments`: all its arguments, except `--jobs` and `--to`.
    - `jobs`: the number of workers, or None if the command has no such option.
    - `count`: returns the number of key-value pairs that it handled, from its JSON output.
    - `has_output`: whether it writes a directory.
    """

    name: str
    arguments: tuple[object, ...]
    jobs: int | None
    count: Callable[[Any], int]
    has_output: bool = False

    def __str__(self) -> str:
        return self.name

    def run(self, folder: Path) -> tuple[BenchmarkRun, int]:
        """Run the command in an empty directory; return (measurements, key-value pair count).

        Raise CommandFailedError if it fails.
        """
        arguments = list(self.arguments)
        if self.jobs is not None:
            arguments += ["--jobs", self.jobs, "--progress", "none", "--work-dir", folder]
        if self.has_output:
            arguments += ["--to", folder / "out"]
        measured = run_bkctl(arguments, folder)
        return BenchmarkRun.of(measured), self.count(json.loads(measured.stdout))


def commands(
    subject: BenchmarkInput, repository: Path, wanted: Collection[str], jobs: int, folder: Path
) -> tuple[list[Command], list[str]]:
    """Return (the `wanted` commands to benchmark, a note for each that does not apply).

    The commands read the store `subject`, or its full backup in `repository`.
    """
    storage = ("--storage", repository)
    shown = json.loads(run_bkctl(["show", "latest", *storage], folder).stdout)
    tables: Sequence[str] = shown["tables"] or ()
    found, notes = [], []

    def every_pair(document: Any) -> int:
        return int(shown["total_kvs"])

    if RESTORE in wanted:
        found.append(Command("restore --to", (RESTORE, *storage), jobs, every_pair, True))
    if VERIFY in wanted:
        against = ("--against", subject.db, "--region-map", subject.region_map)
        found += [
            Command("verify --level deep", (VERIFY, *storage, "--level", "deep"), jobs, every_pair),
            Command("verify --against", (VERIFY, *storage, *against), jobs, every_pair),
        ]
    if EXPORT in wanted and tables:
        store = ("--db", subject.db, "--at", subject.end_ts)
        for name, source, file_format in (
            (EXPORT, storage, "csv"),
            (EXPORT, storage, "parquet"),
            (f"{EXPORT} --db", store, "parquet"),
        ):
            arguments = (EXPORT, *source, "--format", file_format)
            found.append(Command(f"{name} --format {file_format}", arguments, jobs, _rows, True))
    elif EXPORT in wanted:
        notes.append(f"{subject.name}: export is left out: the store has no TiDB tables")
    if SCAN in wanted:
        start = _largest_table_rows(shown["regions"]) if tables else ()
        scan = (SCAN, *storage, *start, "--limit", SCAN_ROWS)
        found.append(Command("scan --json", scan, None, lambda document: len(document["pairs"])))
    return found, notes


def _rows(report: Any) -> int:
    return int(report["rows"])


def _largest_table_rows(regions: Sequence[Any]) -> tuple[str, ...]:
    """Return the options of `scan` that select the rows of the table with the most bytes.

    `regions` is the Region list that `bkctl show --json` prints. Each Region's size is attributed
    to the table of its first key.
    """
    sizes: dict[int, int] = {}
    for region in regions:
        if (table_id := table_of(bytes.fromhex(region["start_key"]))) is not None:
            sizes[table_id] = sizes.get(table_id, 0) + region["total_bytes"]
    if not sizes:
        return ()
    largest = max(sizes, key=sizes.__getitem__)
    return "--start-key", f"t{largest}_r", "--end-key", f"t{largest + 1}"
