"""Hold benchmark results, compute the speed ratios between tools, and convert them to JSON.

    {"bkctl", "started_at", "machine": {…}, "runs", "peers": {"refscan": "…"}, "notes": ["…"],
     "from_disk", "stores": [{"name", "rows", "files", "size"}],
     "results": [{"tool", "store", "backup": "full|incremental|incremental_read_all", "codec",
                  "jobs", "kvs", "plain_bytes", "size", "kvs_per_second", "bytes_per_second",
                  "peak", "peaks", "seconds": {"median", "min", "max", "runs"}, "wall": {…},
                  "cpu": {…},
                  "ratios": {"refscan": {"seconds": {"median", "min", "max"}, "wall": {…}}}}],
     "commands": [{"command", "store", "jobs", "kvs", "peak", "peaks", "wall": {…}, "cpu": {…},
                   "relative_cpu"}]}

`seconds` is the duration that the tool itself reports, or null. `wall` is the elapsed time of the
whole program, `cpu` the CPU time of all its processes, and `peak` the memory of the largest
process. Sizes are in bytes. A ratio is bkctl's speed divided by the other tool's speed: `median`
compares the medians, and `min` and `max` compare the two runs of each round.

`results` are backups, and `commands` are bkctl's other commands. `relative_cpu` is a command's CPU
time per key-value pair, divided by that of a full backup. `kvs_per_second` and `bytes_per_second`
are based on `seconds`, and so exclude start-up; the tables are based on `wall`.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import asdict

if TYPE_CHECKING:
    from bkctl.bench.measure import Measured

BKCTL = "bkctl"
FULL, INCREMENTAL, READ_ALL = "full", "incremental", "incremental_read_all"
COPIES, RESTORE, VERIFY, EXPORT, SCAN = "copies", "restore", "verify", "export", "scan"
OTHER_COMMANDS = (RESTORE, VERIFY, EXPORT, SCAN)
MEASUREMENTS = (FULL, INCREMENTAL, COPIES, *OTHER_COMMANDS)
"""The choices of --measure."""


class Spread(Struct, frozen=True):
    """The median, minimum and maximum of a series of measurements."""

    median: float
    min: float
    max: float

    @classmethod
    def of(cls, figures: Sequence[float]) -> Spread:
        """Return the median, minimum and maximum of a non-empty series."""
        return cls(statistics.median(figures), min(figures), max(figures))


class BenchmarkRun(Struct, frozen=True):
    """The measurements of one run: times in seconds, and peak memory in bytes."""

    seconds: float | None
    wall: float
    cpu: float
    peak: int

    @classmethod
    def of(cls, measured: Measured, seconds: float | None = None) -> BenchmarkRun:
        """Return the measurements of a process that itself reported a duration of `seconds`."""
        # Round as the JSON report does, so that a report that is read back has the same ratios.
        own = None if seconds is None else round(seconds, 4)
        return cls(own, round(measured.wall, 4), round(measured.cpu, 4), measured.peak)


class Series(Struct, frozen=True, kw_only=True):
    """The measurements of the repeated runs of one program, in chronological order."""

    runs: tuple[BenchmarkRun, ...]

    @property
    def wall(self) -> Spread:
        """The elapsed time of the whole program, in seconds."""
        return Spread.of([run.wall for run in self.runs])

    @property
    def cpu(self) -> Spread:
        """The CPU time of all the program's processes, in seconds."""
        return Spread.of([run.cpu for run in self.runs])

    @property
    def peak(self) -> int:
        """The highest peak memory of any process in any run, in bytes."""
        return max(run.peak for run in self.runs)


class CommandResult(Series, frozen=True):
    """The measurements of a command other than backup, which handled `kvs` key-value pairs."""

    command: str
    store: str
    jobs: int
    kvs: int


class Result(Series, frozen=True):
    """The measurements of all benchmark runs of one tool with one set of options.

    - `codec`: the compression codec; None for a tool whose compression cannot be chosen.
    - `kvs`: the number of key-value pairs; None for a tool that only copies files.
    - `plain_bytes`: the uncompressed size of the backup's keys and values, regardless of how
      many bytes the tool read.
    - `size`: the size of the tool's output in bytes.
    """

    tool: str
    store: str
    backup: str
    codec: str | None
    jobs: int
    kvs: int | None
    plain_bytes: int
    size: int

    @property
    def seconds(self) -> Spread | None:
        """The median, minimum and maximum of the run times that the benchmarked tool reports.

        The times are in seconds. The value is None if the tool does not report its run time.
        """
        own = [run.seconds for run in self.runs if run.seconds is not None]
        return Spread.of(own) if len(own) == len(self.runs) else None


class Ratio(Struct, frozen=True):
    """How many times faster bkctl is than another tool.

    The ratio is computed both from the durations that the tools report and from the elapsed times.
    """

    peer: str
    seconds: Spread | None
    wall: Spread


class BenchmarkStore(Struct, frozen=True):
    """A benchmarked store: its row count if known, its SST file count and its size in bytes."""

    name: str
    rows: int | None
    files: int
    size: int


class Findings(Struct, frozen=True):
    """The complete results of a benchmark.

    `peers` maps each comparison tool to its version. `notes` explain which tools were skipped and
    why. `from_disk` is whether the input files were evicted from the page cache before each run.
    """

    bkctl: str
    started_at: str
    machine: dict[str, str | int]
    runs: int
    peers: dict[str, str]
    notes: tuple[str, ...]
    stores: tuple[BenchmarkStore, ...]
    results: tuple[Result, ...]
    commands: tuple[CommandResult, ...] = ()
    from_disk: bool = False

    def of(self, store: BenchmarkStore) -> list[Result]:
        """Return the results that were measured on `store`."""
        return [result for result in self.results if result.store == store.name]

    def ratios(self, result: Result) -> list[Ratio]:
        """Return the speed ratios between a bkctl result and other tools' comparable results.

        The list is empty if `result` is not one of bkctl's.
        """
        if result.tool != BKCTL:
            return []
        return [_ratio(result, peer) for peer in self.results if is_comparable(result, peer)]

    def reference_backup(self, store: str) -> Result | None:
        """Return the backup that the other commands on `store` are compared with.

        It is bkctl's full backup with the most workers and the first codec.
        """
        full = [
            each
            for each in self.results
            if (each.tool, each.store, each.backup) == (BKCTL, store, FULL)
        ]
        return max(full, key=lambda each: each.jobs, default=None)

    def relative_cpu(self, result: CommandResult) -> float | None:
        """Return a command's CPU time per key-value pair as a multiple of a full backup's.

        Return None if the command or the backup handled no key-value pairs.
        """
        backup = self.reference_backup(result.store)
        if backup is None or not backup.kvs or not result.kvs:
            return None
        return (result.cpu.median / result.kvs) / (backup.cpu.median / backup.kvs)

    def to_json_text(self) -> str:
        """Return the text of a results file, in which each store and each result has one line."""
        fields = []
        for name, value in self.to_json_dict().items():
            text = json.dumps(value)
            if isinstance(value, list) and value:
                text = "[\n" + ",\n".join(f"  {json.dumps(each)}" for each in value) + "\n ]"
            fields.append(f' "{name}": {text}')
        return "{\n" + ",\n".join(fields) + "\n}\n"

    def to_json_dict(self) -> dict[str, object]:
        """Return the benchmark results as a dict that can be serialized to JSON.

        The module docstring describes its format.
        """
        return asdict(self) | {
            "stores": [asdict(store) for store in self.stores],
            "results": [self._result_json(each) for each in self.results],
            "commands": [self._command_json(each) for each in self.commands],
        }

    def _command_json(self, result: CommandResult) -> dict[str, object]:
        relative = self.relative_cpu(result)
        return series_json(result) | {"relative_cpu": relative and round(relative, 4)}

    def _result_json(self, result: Result) -> dict[str, object]:
        median = (result.seconds or result.wall).median
        return series_json(result) | {
            "kvs_per_second": None if result.kvs is None else round(result.kvs / median, 1),
            "bytes_per_second": round(result.plain_bytes / median, 1),
            "seconds": _times(result.seconds, [run.seconds for run in result.runs]),
            "ratios": {
                ratio.peer: {
                    "seconds": None if ratio.seconds is None else _rounded(ratio.seconds),
                    "wall": _rounded(ratio.wall),
                }
                for ratio in self.ratios(result)
            },
        }


def is_comparable(result: Result, peer: Result) -> bool:
    """Return whether another tool's result is for the same store, settings and backup type."""
    if peer.tool == BKCTL or (peer.store, peer.jobs) != (result.store, result.jobs):
        return False
    if peer.codec not in (None, result.codec) or len(peer.runs) != len(result.runs):
        return False
    # The other tools read the whole store for an incremental backup.
    return (peer.backup == FULL) == (result.backup == FULL)


def _ratio(result: Result, peer: Result) -> Ratio:
    own = [(run.seconds, other.seconds) for run, other in _pairs(result, peer)]
    reported = [(ours, theirs) for ours, theirs in own if ours is not None and theirs is not None]
    return Ratio(
        peer.tool,
        _quotients(reported) if len(reported) == len(own) else None,
        _quotients([(run.wall, other.wall) for run, other in _pairs(result, peer)]),
    )


def _pairs(result: Result, peer: Result) -> Iterable[tuple[BenchmarkRun, BenchmarkRun]]:
    return zip(result.runs, peer.runs, strict=True)


def _quotients(pairs: Sequence[tuple[float, float]]) -> Spread:
    """Return bkctl's speedup over another tool, as median, minimum and maximum.

    Each pair is (bkctl's time, the other tool's time) in one benchmark round. The median speedup is
    the other tool's median time divided by bkctl's. The minimum and maximum are the speedups in the
    worst and the best round.
    """
    of_rounds = Spread.of([theirs / ours for ours, theirs in pairs])
    ours, theirs = (statistics.median(column) for column in zip(*pairs, strict=True))
    return Spread(theirs / ours, of_rounds.min, of_rounds.max)


def series_json(series: Series) -> dict[str, object]:
    """Return the fields of a result, with the times and the memory of its runs."""
    document = asdict(series)
    del document["runs"]
    return document | {
        "peak": series.peak,
        "peaks": [run.peak for run in series.runs],
        "wall": _times(series.wall, [run.wall for run in series.runs]),
        "cpu": _times(series.cpu, [run.cpu for run in series.runs]),
    }


def _times(spread: Spread | None, runs: Sequence[float | None]) -> dict[str, object] | None:
    return None if spread is None else _rounded(spread) | {"runs": list(runs)}


def _rounded(spread: Spread) -> dict[str, object]:
    return {name: round(value, 4) for name, value in asdict(spread).items()}
