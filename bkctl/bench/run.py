"""Run a benchmark: generate the stores, run each tool in turn, and collect the measurements.

Each tool runs once in each round, so that a temporary load on the machine affects all tools. Every
second round runs in reverse order, so that no tool always follows the same other tool.
"""

from __future__ import annotations

import contextlib
import json
import os
import platform
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

from msgspec import Struct

from bkctl import __version__
from bkctl.bench.comparison import (
    BenchmarkInput,
    Contestant,
    ToolResult,
    contestants,
    find_peers,
)
from bkctl.bench.measure import CommandFailedError, run_measured
from bkctl.bench.results import BKCTL, FULL, BenchmarkStore, Findings, Result
from bkctl.bench.stores import (
    END_TS,
    INCREMENT_TS,
    StoreKind,
    make_store,
    region_map_of,
)
from bkctl.errors import BkctlError, StorageError, UsageError
from bkctl.process import interrupts
from bkctl.process.shortage import cores
from bkctl.store.datadir.layout import is_encrypted, locate

_FOLDER = "bkctl-bench-"


class Watcher(Protocol):
    """A receiver of a benchmark's progress events."""

    def start_store(self, store: str, steps: int) -> None:
        """Report that work on a store starts, and how many steps it has."""

    def step(self, description: str) -> None:
        """Report that the next step starts."""

    def show_notice(self, note: str) -> None:
        """Show a notice to the user."""


class OwnStore(Struct, frozen=True):
    """A user's own TiKV store to benchmark, with the `bkctl backup` options for reading it.

    `start_ts` is where the benchmark's incremental backup starts. If it is None, only full backups
    are benchmarked.
    """

    db: Path
    region_map: str
    is_raw: bool
    family: str | None
    start_ts: int | None
    end_ts: int


class BenchRequest(Struct, frozen=True):
    """The options of a benchmark: which generated stores, or which existing store, to measure.

    `rows` is the row count of the "short values" store; the other generated stores are scaled from
    it.
    """

    kinds: tuple[StoreKind, ...]
    own: OwnStore | None
    rows: int
    runs: int
    codecs: tuple[str, ...]
    jobs: tuple[int, ...]
    work_dir: Path | None = None
    keep: bool = False


def run_bench(request: BenchRequest, watcher: Watcher) -> Findings:
    """Run the requested benchmark and return its results.

    Raises UsageError if a store cannot be backed up, StorageError if the work directory is full,
    and BkctlError if a backup fails or two backups differ. A comparison tool that fails is skipped
    with a note. All temporary files are removed, even after an error, except the stores that --keep
    preserves.
    """
    started_at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    with _folder(request, watcher) as folder:
        bench = _Bench(request, watcher, folder)
        for kind in request.kinds:
            bench.measure_generated(kind)
        if request.own is not None:
            bench.measure_own(request.own)
        return Findings(
            bkctl=__version__,
            started_at=started_at,
            machine=_machine(),
            runs=request.runs,
            peers=bench.peer_versions(),
            notes=tuple(bench.notes),
            stores=tuple(bench.stores),
            results=tuple(bench.results),
        )


class _Bench:
    """The state of a running benchmark."""

    def __init__(self, request: BenchRequest, watcher: Watcher, folder: Path) -> None:
        self._request, self._watcher, self._folder = request, watcher, folder
        self._peers = find_peers()
        self.notes: list[str] = []
        self.stores: list[BenchmarkStore] = []
        self.results: list[Result] = []
        for name in ("refscan", "ldb", "tar"):
            if name not in self._peers:
                self.notes.append(f"{name} is not on this machine")

    def measure_generated(self, kind: StoreKind) -> None:
        """Generate a store of the given kind and benchmark it."""
        path = self._folder / kind.word
        rows = kind.rows(self._request.rows)
        self._watcher.start_store(kind.name, 1)
        self._watcher.step(f"making {rows:,} rows")
        make_store(kind, rows, path)
        own = OwnStore(
            path,
            str(region_map_of(path)),
            kind.is_raw,
            None,
            None if kind.is_raw else INCREMENT_TS,
            END_TS,
        )
        self._measure(kind.name, own, rows)
        if not self._request.keep:
            shutil.rmtree(path)

    def measure_own(self, own: OwnStore) -> None:
        """Benchmark an existing store."""
        self._watcher.show_notice(
            f"measuring only the store {own.db}. To measure the generated stores too, add "
            "--store all"
        )
        self._measure("own store", own, None)

    def peer_versions(self) -> dict[str, str]:
        """Return the version string of each comparison tool that ran, by the tool's name."""
        ran = {result.tool for result in self.results} - {BKCTL}
        return {name: self._version(name) for name in self._peers if name in ran}

    def _version(self, name: str) -> str:
        if name == "refscan":
            return ""  # refscan would treat "--version" as a directory name.
        with contextlib.suppress(CommandFailedError):
            command = [self._peers[name], "--version"]
            lines = run_measured(name, command, self._folder).stdout.strip().splitlines()
            return lines[0] if lines else ""
        return ""

    def _measure(self, name: str, own: OwnStore, rows: int | None) -> None:
        subject = self._subject(name, own, rows)
        tools = contestants(subject, self._request.codecs, self._request.jobs, self._peers)
        self._watcher.start_store(name, len(tools) * self._request.runs + 1)
        scores = _Scores(subject)
        self._watcher.step("once to warm up")
        self._run(tools[0])
        for number in range(self._request.runs):
            order = tools if number % 2 == 0 else tools[::-1]
            for contestant in order:
                self._watcher.step(f"{contestant}, {number + 1} of {self._request.runs}")
                try:
                    scores.add(contestant, self._run(contestant))
                except BkctlError as e:
                    if contestant.tool == BKCTL:
                        raise
                    tools = [each for each in tools if each.tool != contestant.tool]
                    scores.drop(contestant.tool)
                    self._note(f"{name}: {contestant.tool} is left out: {e}")
        sizes = [file.stat().st_size for file in subject.files.glob("*.sst")]
        self.stores.append(BenchmarkStore(name, rows, len(sizes), sum(sizes)))
        self.results += scores.results()

    def _run(self, contestant: Contestant) -> ToolResult:
        folder = self._folder / "run"
        folder.mkdir()
        try:
            return contestant.run(folder)
        finally:
            shutil.rmtree(folder)

    def _note(self, note: str) -> None:
        self.notes.append(note)
        self._watcher.show_notice(note)

    def _subject(self, name: str, own: OwnStore, rows: int | None) -> BenchmarkInput:
        """Describe a store as input for the benchmark, using `bkctl ranges` to find its key ranges.

        This also rejects an unreadable store before any tool runs.
        """
        if is_encrypted(own.db):
            raise UsageError(
                f"{own.db}: cannot benchmark a store that is encrypted at rest, because the "
                "temporary backups would be plaintext. Omit --db to use generated stores, or "
                "time `bkctl backup --storage noop://`"
            )
        reading = ["--region-map", own.region_map]
        if own.is_raw:
            reading += ["--raw", *(["--cf", own.family] if own.family else [])]
        config = self._folder / "empty.toml"
        config.touch()
        command = [sys.executable, "-m", "bkctl", "ranges", "--db", str(own.db), *reading]
        command += ["--end-ts", str(own.end_ts), "--json", "--config", str(config)]
        command += ["--work-dir", str(self._folder)]
        try:
            planned = json.loads(run_measured("bkctl ranges", command, self._folder).stdout)
        except CommandFailedError as e:
            if e.code == UsageError.exit_code:
                raise UsageError(e.reason) from None
            raise BkctlError(e.reason) from None
        return BenchmarkInput(
            name=name,
            db=own.db,
            files=locate(own.db).db_dir,
            options=tuple(reading),
            regions=tuple(
                (bytes.fromhex(each["start_key"]), bytes.fromhex(each["end_key"]))
                for each in planned["ranges"]
            ),
            end_ts=own.end_ts,
            start_ts=own.start_ts,
            is_raw=own.is_raw,
            rows=rows,
        )


class _Scores:
    """Collects the benchmark runs on one store, and checks that they back up the same data."""

    def __init__(self, subject: BenchmarkInput) -> None:
        self._subject = subject
        self._runs: dict[Contestant, list[ToolResult]] = {}
        self._content: dict[bool, tuple[int, int, int]] = {}

    def add(self, contestant: Contestant, outcome: ToolResult) -> None:
        """Record one benchmark run of a tool.

        Raise BkctlError if the run backed up different data than earlier runs of the same backup
        type.
        """
        is_full = contestant.backup == FULL
        if outcome.content is not None:
            first = self._content.setdefault(is_full, outcome.content)
            if first != outcome.content:
                raise BkctlError(
                    f"{contestant} on {self._subject.name} backed up different data than earlier "
                    f"runs: {outcome.content[0]:,} key-value pairs of {outcome.content[1]:,} "
                    f"bytes, against {first[0]:,} pairs of {first[1]:,} bytes. If these numbers "
                    "are equal, only the checksums differ"
                )
        self._runs.setdefault(contestant, []).append(outcome)

    def drop(self, tool: str) -> None:
        """Discard all benchmark measurements of a tool, because one of its runs failed."""
        self._runs = {each: runs for each, runs in self._runs.items() if each.tool != tool}

    def results(self) -> Iterator[Result]:
        """Yield the collected benchmark measurements for each combination of tool and options."""
        for contestant, outcomes in self._runs.items():
            kvs, plain_bytes, _ = self._content[contestant.backup == FULL]
            yield Result(
                tool=contestant.tool,
                store=self._subject.name,
                backup=contestant.backup,
                codec=contestant.codec,
                jobs=contestant.jobs,
                kvs=None if outcomes[0].content is None else kvs,
                plain_bytes=plain_bytes,
                size=outcomes[-1].size,
                runs=tuple(outcome.run for outcome in outcomes),
            )


@contextlib.contextmanager
def _folder(request: BenchRequest, watcher: Watcher) -> Iterator[Path]:
    """Create the benchmark's temporary directory, and remove it on exit.

    If `request.keep` is set, generated stores are kept. Termination signals are ignored during the
    removal, so that they cannot interrupt it.
    """
    try:
        path = Path(tempfile.mkdtemp(prefix=_FOLDER, dir=request.work_dir)).absolute()
    except OSError as e:
        raise StorageError(
            f"{request.work_dir or tempfile.gettempdir()}: the work directory cannot be written "
            f"({e.strerror}). Set TMPDIR or --work-dir to a writable directory with free space"
        ) from None
    try:
        yield path
    finally:
        with interrupts.handled_by(lambda signum, frame: None):
            if request.keep and request.kinds:
                shutil.rmtree(path / "run", ignore_errors=True)
                watcher.show_notice(f"the stores are kept in {path}; their --end-ts is {END_TS}")
            else:
                shutil.rmtree(path, ignore_errors=True)


def _machine() -> dict[str, str | int]:
    """Return the operating system, processor, core count, memory and Python version."""
    return {
        "system": f"{platform.system()} {platform.release()}",
        "processor": _processor(),
        "cores": cores(),
        "memory": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        "python": platform.python_version(),
    }


def _processor() -> str:
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text("utf-8", "replace").splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()
