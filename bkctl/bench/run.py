"""Run a benchmark: generate the stores, run each tool in turn, and collect the measurements.

Each tool runs once in each round, so that a temporary load on the machine affects all tools. Every
second round runs in reverse order, so that no tool always follows the same other tool.
"""

from __future__ import annotations

import contextlib
import json
import os
import platform
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Protocol

from msgspec import Struct

from bkctl import __version__
from bkctl.bench.comparison import (
    REFSCAN,
    REPOSITORY,
    BenchmarkInput,
    Contestant,
    bkctl_backup,
    contestants,
    find_peers,
)
from bkctl.bench.eviction import evict
from bkctl.bench.measure import CommandFailedError, run_bkctl, run_measured
from bkctl.bench.other_commands import Command, commands
from bkctl.bench.results import (
    BKCTL,
    FULL,
    INCREMENTAL,
    OTHER_COMMANDS,
    BenchmarkStore,
    CommandResult,
    Findings,
    Result,
)
from bkctl.bench.scores import Scores
from bkctl.bench.stores import END_TS, INCREMENT_TS, StoreKind, make_store, region_map_of
from bkctl.errors import BkctlError, DamagedBackupError, StorageError, UsageError
from bkctl.process import interrupts
from bkctl.process.files.trees import OwnedFolder
from bkctl.process.host.capacity import cores
from bkctl.store.datadir.layout import is_encrypted, is_in_use, locate

_FOLDER = "bkctl-bench-"
# Its subdirectories: that of the current run, and the backup that the other commands read.
_RUN, _BACKUP = "run", "backup"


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

    `name` identifies the store in the results. `start_ts` is where the benchmark's incremental
    backup starts. If it is None, only full backups are benchmarked.
    """

    name: str
    db: Path
    region_map: str
    is_raw: bool
    family: str | None
    start_ts: int | None
    end_ts: int


class BenchRequest(Struct, frozen=True):
    """The options of a benchmark. The existing stores in `own` come before the generated ones.

    `rows` is the row count of the "short values" store; the other generated stores are scaled from
    it. `measurements` are the words of --measure.
    """

    kinds: tuple[StoreKind, ...]
    own: tuple[OwnStore, ...]
    measurements: tuple[str, ...]
    rows: int
    runs: int
    codecs: tuple[str, ...]
    jobs: tuple[int, ...]
    work_dir: Path | None = None
    keep: bool = False
    from_disk: bool = False


def run_bench(request: BenchRequest, watcher: Watcher) -> Findings:
    """Run the requested benchmark and return its results.

    Raises UsageError if a store cannot be backed up, StorageError if the work directory is full,
    and BkctlError if a backup fails, is corrupt or differs from another. A baseline or another
    command that fails is skipped with a note. All temporary files are removed, even after an error,
    except the stores that --keep preserves.
    """
    started_at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    with _folder(request, watcher) as folder:
        bench = _Bench(request, watcher, folder)
        bench.measure_own()
        for kind in request.kinds:
            bench.measure_generated(kind)
        return Findings(
            bkctl=__version__,
            started_at=started_at,
            machine=describe_machine(),
            runs=request.runs,
            peers=bench.peer_versions(),
            notes=tuple(bench.notes),
            stores=tuple(bench.stores),
            results=tuple(bench.results),
            commands=tuple(bench.commands),
            from_disk=request.from_disk,
        )


class _Bench:
    """The state of a running benchmark."""

    def __init__(self, request: BenchRequest, watcher: Watcher, folder: OwnedFolder) -> None:
        self._request, self._watcher, self._folder = request, watcher, folder.path
        self._owned = folder
        peers = find_peers(request.measurements)
        self._peers = {name: path for name, path in peers.items() if path}
        self.notes = [f"{name} is not on this machine" for name in peers if name not in self._peers]
        self.stores: list[BenchmarkStore] = []
        self.results: list[Result] = []
        self.commands: list[CommandResult] = []

    def measure_generated(self, kind: StoreKind) -> None:
        """Generate a store of the given kind and benchmark it."""
        path = self._folder / kind.word
        rows = kind.rows(self._request.rows)
        self._watcher.start_store(kind.name, 1)
        self._watcher.step(f"making {kind.total_rows(rows):,} rows")
        make_store(kind, rows, path)
        start_ts = None if kind.is_raw or kind.is_shop else INCREMENT_TS
        own = OwnStore(
            kind.name, path, str(region_map_of(path)), kind.is_raw, None, start_ts, END_TS
        )
        self._measure(self._subject(own), kind.total_rows(rows))
        if not self._request.keep:
            self._owned.remove_entries(path.name)

    def _rounds[Step](self, store: str, steps: Sequence[Step]) -> Iterator[Step]:
        """Yield each of the benchmark `steps` once per repetition, and report the progress."""
        runs = self._request.runs
        self._watcher.start_store(store, len(steps) * runs)
        for number in range(runs):
            for step in steps if number % 2 == 0 else steps[::-1]:
                self._watcher.step(f"{step}, {number + 1} of {runs}")
                yield step

    def measure_own(self) -> None:
        """Benchmark the existing stores, after checking that all of them can be read."""
        stores = self._request.own
        if stores and not self._request.kinds:
            paths = ", ".join(str(own.db) for own in stores)
            self._watcher.show_notice(
                f"measuring only the store{'s' if len(stores) > 1 else ''} {paths}. To measure the "
                "generated stores too, add --store own,all"
            )
        for subject in [self._subject(own) for own in stores]:
            self._measure(subject, None)

    def peer_versions(self) -> dict[str, str]:
        """Return the version string of each comparison tool that ran, by the tool's name."""
        ran = {result.tool for result in self.results} - {BKCTL}
        return {name: self._version(name) for name in self._peers if name in ran}

    def _version(self, name: str) -> str:
        """Return the first line that a tool prints for --version, or "" if that fails."""
        if name == REFSCAN:
            return ""  # refscan would treat "--version" as a directory name.
        with contextlib.suppress(CommandFailedError):
            command = [self._peers[name], "--version"]
            lines = run_measured(name, command, self._folder).stdout.strip().splitlines()
            return lines[0] if lines else ""
        return ""

    def _measure(self, subject: BenchmarkInput, rows: int | None) -> None:
        request, name = self._request, subject.name
        tools = contestants(subject, request.codecs, request.jobs, self._peers)
        self._watcher.start_store(name, 1)
        self._watcher.step("once to warm up")
        steps: list[Contestant | Command] = [*tools, *self._warm_up(subject)]
        scores = Scores(subject)
        for step in self._rounds(name, steps):
            if isinstance(step, Command):
                self._run_command(step, subject, scores)
            else:
                self._run_backup(step, subject, scores)
        self._owned.remove_entries(_BACKUP)
        sizes = [file.stat().st_size for file in subject.files.glob("*.sst")]
        self.stores.append(BenchmarkStore(name, rows, len(sizes), sum(sizes)))
        self.results += scores.results()
        self.commands += scores.command_results()

    def _warm_up(self, subject: BenchmarkInput) -> list[Command]:
        """Take a full backup that is not measured, and return the commands to measure on it.

        Commands other than backup are measured only on the first store of a benchmark.
        """
        request, kept = self._request, self._folder / _BACKUP
        wanted = [] if self.stores else [c for c in OTHER_COMMANDS if c in request.measurements]
        jobs = max(request.jobs)
        with self._run_folder() as folder:
            bkctl_backup(subject, FULL, request.codecs[0], jobs).run(folder)
            if not wanted:
                return []
            (folder / REPOSITORY).rename(kept)
            found, notes = commands(subject, kept, wanted, jobs, folder)
        self.notes += notes
        return found

    def _run_backup(self, contestant: Contestant, subject: BenchmarkInput, scores: Scores) -> None:
        if contestant.tool in scores.dropped:
            return
        with self._run_folder() as folder:
            contestant.prepare(folder)
            self._evict(subject.db, folder)
            try:
                scores.add(contestant, contestant.run(folder))
            except BkctlError as e:
                if contestant.tool == BKCTL:
                    raise
                self._leave_out(contestant.tool, e, subject, scores)

    def _run_command(self, command: Command, subject: BenchmarkInput, scores: Scores) -> None:
        if command.name in scores.dropped:
            return
        with self._run_folder() as folder:
            self._evict(subject.db, self._folder / _BACKUP)
            try:
                scores.add_command(command, *command.run(folder))
            except CommandFailedError as e:
                if e.code == DamagedBackupError.exit_code:
                    raise BkctlError(
                        f"the benchmark stopped because {command} rejected the backup of "
                        f"{subject.name}: {e.reason}"
                    ) from None
                self._leave_out(command.name, e, subject, scores)

    def _evict(self, *directories: Path) -> None:
        if self._request.from_disk:
            for directory in directories:
                evict(directory)

    @contextlib.contextmanager
    def _run_folder(self) -> Iterator[Path]:
        folder = self._folder / _RUN
        folder.mkdir()
        try:
            yield folder
        finally:
            self._owned.remove_entries(_RUN)

    def _leave_out(
        self, name: str, error: BkctlError, subject: BenchmarkInput, scores: Scores
    ) -> None:
        """Drop a tool or command that has failed, and record a note without local paths."""
        scores.drop(name)
        note = f"{subject.name}: {name} is left out: {error}"
        self._watcher.show_notice(note)
        for path, placeholder in (subject.db.absolute(), "STORE"), (self._folder, "WORK_DIR"):
            note = note.replace(str(path), placeholder)
        self.notes.append(note)

    def _subject(self, own: OwnStore) -> BenchmarkInput:
        """Describe a store as input for the benchmark, using `bkctl ranges` to find its key ranges.

        This also rejects an unreadable store before any tool runs.
        """
        if is_encrypted(own.db):
            raise UsageError(
                f"{own.db}: cannot benchmark a store that is encrypted at rest, because the "
                "temporary backups would be plaintext. Omit --db to use generated stores, or "
                "time `bkctl backup --storage noop://`"
            )
        if self._request.from_disk and is_in_use(own.db):
            raise UsageError(
                f"{own.db}: the store is in use, and --from-disk would evict its files from the "
                "page cache; stop TiKV, or measure a copy"
            )
        reading = ["--region-map", own.region_map]
        if own.is_raw:
            reading += ["--raw", *(["--cf", own.family] if own.family else [])]
        command = ["ranges", "--db", own.db, *reading, "--end-ts", own.end_ts]
        try:
            planned = json.loads(
                run_bkctl([*command, "--work-dir", self._folder], self._folder).stdout
            )
        except CommandFailedError as e:
            if e.code == UsageError.exit_code:
                raise UsageError(e.reason) from None
            raise BkctlError(e.reason) from None
        return BenchmarkInput(
            name=own.name,
            db=own.db.absolute(),
            files=locate(own.db).db_dir,
            region_map=own.region_map,
            options=tuple(reading),
            regions=tuple(
                (bytes.fromhex(each["start_key"]), bytes.fromhex(each["end_key"]))
                for each in planned["ranges"]
            ),
            end_ts=own.end_ts,
            start_ts=own.start_ts if INCREMENTAL in self._request.measurements else None,
            is_raw=own.is_raw,
        )


@contextlib.contextmanager
def _folder(request: BenchRequest, watcher: Watcher) -> Iterator[OwnedFolder]:
    """Create the benchmark's temporary directory, and remove it on exit.

    If `request.keep` is set, generated stores are kept. Termination signals are ignored during the
    removal, so that they cannot interrupt it.
    """
    try:
        path = Path(tempfile.mkdtemp(prefix=_FOLDER, dir=request.work_dir)).absolute()
        owned = OwnedFolder(path)
    except OSError as e:
        raise StorageError(
            f"{request.work_dir or tempfile.gettempdir()}: the work directory cannot be written "
            f"({e.strerror}). Set TMPDIR or --work-dir to a writable directory with free space"
        ) from None
    try:
        yield owned
    finally:
        with owned, interrupts.handled_by(lambda signum, frame: None), contextlib.suppress(OSError):
            if request.keep and request.kinds:
                watcher.show_notice(f"the stores are kept in {path}; their --end-ts is {END_TS}")
                owned.remove_entries(_RUN, _BACKUP)
            else:
                owned.remove()


def describe_machine() -> dict[str, str | int]:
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
