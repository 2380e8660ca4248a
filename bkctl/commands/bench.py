"""`bkctl bench`: measures backup, restore and other commands on this machine."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from bkctl.bench.results import MEASUREMENTS
from bkctl.commands.framework import declare as options
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.selection.raw_kv import Raw
from bkctl.commands.options.selection.time_range import Window
from bkctl.commands.options.source.region_map import RegionMapFrom
from bkctl.errors import UsageError
from bkctl.process.files.access import users_own_files
from bkctl.ui.terminal.output import Page, print_json
from bkctl.verdict.notice import routine

if TYPE_CHECKING:
    from bkctl.bench.progress import SilentWatcher
    from bkctl.bench.run import OwnStore

HELP = """\
Generates test stores, or uses the stores in --db, and backs them up several times with each codec
and number of workers. The same rounds run the baselines that are installed: refscan (the same job
in C++ at equal settings; $REFSCAN or on the PATH), ldb backup, and tar with zstd of the entire
directory. On the first store, they also run restore, verify, export and scan. The output shows the
wall time and CPU time of whole processes, including start-up, and the memory of the largest one
(docs/benchmark.md). No files remain except those of --keep and --output. With the defaults, this
takes a few minutes and a few hundred MB of temporary files.

A store in --db is only read, and should not be written to during the benchmark. Its incremental
backups are measured if you specify --start-ts.

\b
Example:
  bkctl bench
  bkctl bench --store short,long --codec all --runs 5 --json
  bkctl bench --db /var/lib/tikv --region-map store --start-ts -1h
  bkctl bench --db orders=/copies/tikv1 --store own,shop --measure verify,export --from-disk
  bkctl bench --output bench.json

\b
Exit codes: 0 success; 1 failure; 2 invalid option or unreadable input;
129/130/143 interrupted.
"""
STORES = ("shop", "short", "long", "cold", "cold-long", "versions", "mixed", "regions", "raw")
_OWN, _ALL = "own", "all"
_CODECS = ("zstd", "lz4", "snappy", "none")
_MAX_JOBS = 1024

Stores = Annotated[
    str | None,
    options.option(
        "--store",
        metavar="KIND,...",
        help=(
            "Kinds of generated store to benchmark, separated by commas. The kinds are shop (three "
            "TiDB tables with indexes), short (100-byte values), long (1 KiB values), cold and "
            "cold-long (the same two, zstd-compressed and without recent writes), versions "
            "(several versions per row), mixed (varying lengths), regions (many small Regions) "
            "and raw (RawKV); 'all' stands for these, and 'own' for the stores in --db. Default: "
            "'own' if --db is set, otherwise 'all'."
        ),
    ),
]
Rows = Annotated[
    int,
    options.option(
        "--rows",
        metavar="N",
        min=16,
        help=(
            "Number of rows to generate in each test store. Some kinds of store (see --store) "
            "get fewer rows: 1/2 of N for mixed, 1/3 for versions, 1/8 for long and cold-long, "
            "and 1/10 for regions. shop gets N/3 orders, and about 1.1 N rows in all."
        ),
    ),
]
Runs = Annotated[
    int,
    options.option(
        "--runs", metavar="N", min=1, help="Number of times to repeat each measurement."
    ),
]
Codec = Annotated[
    str,
    options.option(
        "--codec",
        metavar="CODEC,...",
        help=(
            "Compression algorithms to benchmark, separated by commas: zstd, lz4, snappy, none, "
            "or all."
        ),
    ),
]
JobCounts = Annotated[
    str,
    options.option(
        "--jobs",
        metavar="N,...",
        help="Numbers of worker processes to benchmark, separated by commas.",
    ),
]
Measure = Annotated[
    str,
    options.option(
        "--measure",
        metavar="WHAT,...",
        help=(
            "What to measure, separated by commas: full, incremental, copies (ldb and tar), "
            "restore, verify, export, scan, or all. Full backups are always measured. The last "
            "four run only on the first store, with the highest number in --jobs."
        ),
    ),
]
FromDisk = Annotated[
    bool,
    options.option(
        "--from-disk",
        help=(
            "Evict the store's and the backup's files from the page cache before each run. "
            "No other files are affected."
        ),
    ),
]
Keep = Annotated[
    bool, options.option("--keep", help="Keep the generated test stores after the benchmark.")
]
ResultsFile = Annotated[
    Path | None,
    options.option(
        "--output", metavar="FILE", help="Write the benchmark results to this JSON file."
    ),
]
Db = Annotated[
    list[Path] | None,
    options.option(
        "--db",
        metavar="[NAME=]PATH",
        help=(
            "Benchmark this existing TiKV store, which the results call NAME. Repeat the option "
            "to measure several stores, one after the other."
        ),
    ),
]


def bench(
    *,
    store: Stores = None,
    rows: Rows = 1_000_000,
    runs: Runs = 3,
    codec: Codec = "zstd",
    jobs: JobCounts = "1,2",
    measure: Measure = _ALL,
    from_disk: FromDisk = False,
    db: Db = None,
    region_map: RegionMapFrom = None,
    window: Window,
    raw: Raw,
    work_dir: options.WorkDir = None,
    keep: Keep = False,
    output: ResultsFile = None,
    progress: options.Progress = options.ProgressMode.AUTO,
    answer: Output,
) -> None:
    """Run `bkctl bench`: measure, and print the results."""
    from bkctl.bench.run import BenchRequest, run_bench
    from bkctl.bench.stores import KINDS
    from bkctl.bench.table import print_findings

    _check_writable(output)
    words = _chosen("--store", store, [*STORES, _OWN]) or ([_OWN] if db else list(STORES))
    # "all" stands for the generated stores only, so that it never reads a user's store.
    named = words if store is None else _words(store)
    own = _own_stores(db, region_map, window, raw) if _OWN in named else ()
    request = BenchRequest(
        kinds=tuple(kind for kind in KINDS if kind.word in words),
        own=own,
        measurements=tuple(_chosen("--measure", measure, MEASUREMENTS)),
        rows=rows,
        runs=runs,
        codecs=tuple(_chosen("--codec", codec, _CODECS)),
        jobs=_job_counts(jobs),
        work_dir=work_dir,
        keep=keep,
        from_disk=from_disk,
    )
    with _watcher(progress.value) as watcher:
        findings = run_bench(request, watcher)
    if output is not None:
        with users_own_files():
            output.write_text(findings.to_json_text(), "utf-8")
    if answer.json:
        print_json(findings.to_json_dict())
    else:
        print_findings(Page.of_stdout(), findings)


def _words(text: str | None) -> list[str]:
    return [word.strip() for word in (text or "").split(",") if word.strip()]


def _chosen(name: str, text: str | None, known: Sequence[str]) -> list[str]:
    """Parse the comma-separated value `text` of the option `name` into a list of words.

    Each word must be in `known`, or UsageError is raised. The word "all" stands for all of `known`.
    """
    words = _words(text)
    for word in words:
        if word not in known and word != _ALL:
            raise UsageError(
                f"{name} {word}: unknown value; choose from {', '.join(known)}, or all"
            )
    if _ALL in words:
        return list(known)
    if text is not None and not words:
        raise UsageError(f"{name} is empty; choose from {', '.join(known)}, or all")
    return list(dict.fromkeys(words))


def _job_counts(text: str) -> tuple[int, ...]:
    words = [word.strip() for word in text.split(",")]
    if not all(word.isdecimal() and 1 <= int(word[:9]) <= _MAX_JOBS for word in words):
        raise UsageError(
            f"--jobs {text} is invalid; specify a comma-separated list of worker counts from 1 to "
            f"{_MAX_JOBS}, such as 1,2"
        )
    return tuple(dict.fromkeys(map(int, words)))


def _own_stores(
    db: list[Path] | None, region_map: str | None, window: Window, raw: Raw
) -> tuple[OwnStore, ...]:
    from bkctl.bench.run import OwnStore

    raw.family()
    window.check()
    return tuple(
        OwnStore(
            name=name,
            db=path,
            region_map=region_map or "store",
            is_raw=raw.raw,
            family=raw.cf,
            start_ts=None if raw.raw else window.start or None,
            end_ts=window.end,
        )
        for name, path in _named_stores(options.required("--db", db or None)).items()
    )


def _named_stores(values: Sequence[Path]) -> dict[str, Path]:
    """Parse the values of --db, each PATH or NAME=PATH, and return the paths by name."""
    from bkctl.bench.stores import KINDS

    # An environment variable is split at colons, which the name of a directory can also contain.
    if os.path.isdir(whole := os.pathsep.join(map(str, values))):
        values = [Path(whole)]
    stores: dict[str, Path] = {}
    for number, value in enumerate(values, 1):
        name, _, path = str(value).partition("=")
        if not (name and path) or os.sep in name or os.path.isdir(value):
            name, path = "own store" if len(values) == 1 else f"own store {number}", str(value)
        if name in stores or any(name == kind.name for kind in KINDS):
            raise UsageError(f"--db {value}: another store is called {name}; choose another name")
        stores[name] = Path(os.path.expanduser(path))
    return stores


def _watcher(mode: str) -> SilentWatcher:
    from bkctl.bench.progress import make_watcher

    return make_watcher(mode, sys.stderr, lambda note: options.notify(routine(note)))


def _check_writable(path: Path | None) -> None:
    """Raise UsageError if an output file is not writable, before the benchmark starts."""
    if path is None:
        return
    if path.is_dir() or not os.access(path if path.exists() else path.parent, os.W_OK):
        raise UsageError(
            f"{path}: cannot be written; specify a file in an existing, writable directory"
        )
