"""Hold benchmark results, compute the speed ratios between tools, and convert to and from JSON.

    {"bkctl", "started_at", "machine": {…}, "runs", "peers": {"refscan": "…"}, "notes": ["…"],
     "stores": [{"name", "rows", "files", "size"}],
     "results": [{"tool", "store", "backup": "full|incremental|incremental_read_all", "codec",
                  "jobs", "kvs", "plain_bytes", "size", "kvs_per_second", "bytes_per_second",
                  "peak", "peaks", "seconds": {"median", "min", "max", "runs"}, "wall": {…},
                  "cpu": {…},
                  "ratios": {"refscan": {"seconds": {"median", "min", "max"}, "wall": {…}}}}]}

`seconds` is the duration that the tool itself reports, or null. `wall` is the elapsed time of the
whole program, `cpu` the CPU time of all its processes, and `peak` the memory of the largest
process. Sizes are in bytes. A ratio is bkctl's speed divided by the other tool's speed: `median`
compares the medians, and `min` and `max` compare the two runs of each round.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence
from typing import Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import asdict, replace

from bkctl.codec.json_struct import convert
from bkctl.errors import UsageError

BKCTL = "bkctl"
FULL, INCREMENTAL, READ_ALL = "full", "incremental", "incremental_read_all"
BACKUPS = (FULL, INCREMENTAL, READ_ALL)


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


class Result(Struct, frozen=True):
    """The measurements of all benchmark runs of one tool with one set of options.

    - `codec`: the compression codec; None for a tool whose compression cannot be chosen.
    - `kvs`: the number of key-value pairs; None for a tool that only copies files.
    - `plain_bytes`: the uncompressed size of the backup's keys and values, regardless of how
      many bytes the tool read.
    - `size`: the size of the tool's output in bytes.
    - `runs`: the measurements of each run, in chronological order.
    """

    tool: str
    store: str
    backup: str
    codec: str | None
    jobs: int
    kvs: int | None
    plain_bytes: int
    size: int
    runs: tuple[BenchmarkRun, ...]

    @property
    def seconds(self) -> Spread | None:
        """The median, minimum and maximum of the run times that the benchmarked tool reports.

        The times are in seconds. The value is None if the tool does not report its run time.
        """
        own = [run.seconds for run in self.runs if run.seconds is not None]
        return Spread.of(own) if len(own) == len(self.runs) else None

    @property
    def wall(self) -> Spread:
        """The elapsed time of the whole program, in seconds."""
        return Spread.of([run.wall for run in self.runs])

    @property
    def cpu(self) -> Spread:
        """The CPU time of all the tool's processes, in seconds."""
        return Spread.of([run.cpu for run in self.runs])

    @property
    def working(self) -> Spread:
        """The run time used to calculate throughput, as median, minimum and maximum.

        This is the time that the benchmarked tool reports, or else the wall-clock time.
        """
        return self.seconds or self.wall

    @property
    def peak(self) -> int:
        """The highest peak memory of any process in any run, in bytes."""
        return max(run.peak for run in self.runs)


class Ratio(Struct, frozen=True):
    """How many times faster bkctl is than another tool.

    The ratio is computed both from the durations that the tools report and from the elapsed times.
    """

    peer: str
    seconds: Spread | None
    wall: Spread


class BenchmarkStore(Struct, frozen=True):
    """A store that was measured: its row count if known, its SST file count and
    its size in bytes.
    """

    name: str
    rows: int | None
    files: int
    size: int


class Findings(Struct, frozen=True):
    """The complete results of a benchmark.

    `peers` maps each comparison tool to its version. `notes` explain which tools were skipped and
    why.
    """

    bkctl: str
    started_at: str
    machine: dict[str, str | int]
    runs: int
    peers: dict[str, str]
    notes: tuple[str, ...]
    stores: tuple[BenchmarkStore, ...]
    results: tuple[Result, ...]

    def of(self, store: BenchmarkStore) -> list[Result]:
        """Return the results that were measured on `store`."""
        return [result for result in self.results if result.store == store.name]

    def ratios(self, result: Result) -> list[Ratio]:
        """Return the speed ratios between a bkctl result and each comparable result of another
        tool.

        The list is empty if `result` is not one of bkctl's.
        """
        if result.tool != BKCTL:
            return []
        return [_ratio(result, peer) for peer in self.results if _compares(result, peer)]

    def to_json_dict(self) -> dict[str, object]:
        """Return the benchmark results as a dict that can be serialized to JSON.

        The module docstring describes its format.
        """
        return asdict(self) | {
            "stores": [asdict(store) for store in self.stores],
            "results": [self._result_json(each) for each in self.results],
        }

    def _result_json(self, result: Result) -> dict[str, object]:
        document = asdict(result)
        del document["runs"]
        median = result.working.median
        return document | {
            "kvs_per_second": None if result.kvs is None else round(result.kvs / median, 1),
            "bytes_per_second": round(result.plain_bytes / median, 1),
            "peak": result.peak,
            "peaks": [run.peak for run in result.runs],
            "seconds": _times(result.seconds, [run.seconds for run in result.runs]),
            "wall": _times(result.wall, [run.wall for run in result.runs]),
            "cpu": _times(result.cpu, [run.cpu for run in result.runs]),
            "ratios": {
                ratio.peer: {
                    "seconds": None if ratio.seconds is None else _rounded(ratio.seconds),
                    "wall": _rounded(ratio.wall),
                }
                for ratio in self.ratios(result)
            },
        }


class _Times(Struct, frozen=True):
    runs: tuple[Annotated[float, Meta(gt=0)], ...]


class _WrittenResult(Struct, frozen=True):
    """One benchmark result in its JSON form, with one list of values per measurement."""

    tool: str
    store: str
    backup: str
    jobs: int
    plain_bytes: int
    size: int
    peaks: Annotated[tuple[int, ...], Meta(min_length=1)]
    wall: _Times
    cpu: _Times
    seconds: _Times | None = None
    codec: str | None = None
    kvs: int | None = None

    def result(self) -> Result:
        """Convert this benchmark result from its JSON form; raise ValueError if it is invalid."""
        if self.backup not in BACKUPS:
            raise ValueError(
                f"a benchmark result is invalid: the backup type {self.backup!r} is not one "
                f"of {', '.join(BACKUPS)}"
            )
        own = (None,) * len(self.peaks) if self.seconds is None else self.seconds.runs
        columns = own, self.wall.runs, self.cpu.runs, self.peaks
        if len(set(map(len, columns))) > 1:
            raise ValueError(
                "a benchmark result is invalid: it has different numbers of time measurements "
                "and memory measurements"
            )
        facts = {name: getattr(self, name) for name in Result.__struct_fields__ if name != "runs"}
        return Result(**facts, runs=tuple(map(BenchmarkRun, *columns)))


class _Written(Struct, frozen=True):
    results: tuple[_WrittenResult, ...]


def parse_findings(document: Any) -> Findings:
    """Parse benchmark results from their JSON form. Raise UsageError if the document is invalid."""
    try:
        results = tuple(each.result() for each in convert(document, _Written).results)
        return replace(convert(document | {"results": ()}, Findings), results=results)
    except ValueError as e:
        raise UsageError(str(e)) from None


def _compares(result: Result, peer: Result) -> bool:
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


def _times(spread: Spread | None, runs: Sequence[float | None]) -> dict[str, object] | None:
    return None if spread is None else _rounded(spread) | {"runs": list(runs)}


def _rounded(spread: Spread) -> dict[str, object]:
    return {name: round(value, 4) for name, value in asdict(spread).items()}
