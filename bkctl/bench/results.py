"""What a benchmark found: its figures, ratios between tools, and all of it as JSON and back.

    {"bkctl", "started_at", "machine": {…}, "runs", "peers": {"refscan": "…"}, "notes": ["…"],
     "stores": [{"name", "rows", "files", "size"}],
     "results": [{"tool", "store", "backup": "full|incremental|incremental_read_all", "codec",
                  "jobs", "kvs", "plain_bytes", "size", "kvs_per_second", "bytes_per_second",
                  "peak", "peaks", "seconds": {"median", "min", "max", "runs"}, "wall": {…},
                  "cpu": {…},
                  "ratios": {"refscan": {"seconds": {"median", "min", "max"}, "wall": {…}}}}]}

`seconds` are the run's own, as the tool itself tells them, or null; `wall` is from the start of the
program to its end, `cpu` that of all processes; `peak` the memory of the largest process. Sizes are
in bytes. A ratio is bkctl's speed over the peer's: of the medians, and the least and greatest of
two runs of the same round.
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
    """The median, least and greatest of some figures."""

    median: float
    min: float
    max: float

    @classmethod
    def of(cls, figures: Sequence[float]) -> Spread:
        """Of one figure at least."""
        return cls(statistics.median(figures), min(figures), max(figures))


class BenchmarkRun(Struct, frozen=True):
    """One run: times in seconds, `peak` in bytes; see above."""

    seconds: float | None
    wall: float
    cpu: float
    peak: int


class Result(Struct, frozen=True):
    """All runs of a tool doing one thing, in the order of the rounds; sizes in bytes.

    `codec` is None for a tool that has its own way, `kvs` for one that does not look at records;
    `plain_bytes` are those of the backup's keys and values, whatever the tool moved.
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
        """The run's own seconds, if the tool tells them."""
        own = [run.seconds for run in self.runs if run.seconds is not None]
        return Spread.of(own) if len(own) == len(self.runs) else None

    @property
    def wall(self) -> Spread:
        """Seconds from start to end."""
        return Spread.of([run.wall for run in self.runs])

    @property
    def cpu(self) -> Spread:
        """Processor seconds of all processes."""
        return Spread.of([run.cpu for run in self.runs])

    @property
    def working(self) -> Spread:
        """The run's own seconds, or those from start to end where it tells none."""
        return self.seconds or self.wall

    @property
    def peak(self) -> int:
        """The most memory that a process had in any run."""
        return max(run.peak for run in self.runs)


class Ratio(Struct, frozen=True):
    """bkctl's speed over a peer's, by the runs' own seconds and by those from start to end."""

    peer: str
    seconds: Spread | None
    wall: Spread


class BenchmarkStore(Struct, frozen=True):
    """A store that was measured: rows where they are known, SST files and their size in bytes."""

    name: str
    rows: int | None
    files: int
    size: int


class Findings(Struct, frozen=True):
    """A whole benchmark. `peers` are their versions by name; `notes` say what was left out, why."""

    bkctl: str
    started_at: str
    machine: dict[str, str | int]
    runs: int
    peers: dict[str, str]
    notes: tuple[str, ...]
    stores: tuple[BenchmarkStore, ...]
    results: tuple[Result, ...]

    def of(self, store: BenchmarkStore) -> list[Result]:
        """The results on one store."""
        return [result for result in self.results if result.store == store.name]

    def ratios(self, result: Result) -> list[Ratio]:
        """How a result of bkctl compares with the peers that did the same; none for a peer's."""
        if result.tool != BKCTL:
            return []
        return [_ratio(result, peer) for peer in self.results if _compares(result, peer)]

    def to_json_dict(self) -> dict[str, object]:
        """The document above."""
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
    """A result as the document has it: its runs by columns."""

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
        """Raises ValueError where that is none."""
        if self.backup not in BACKUPS:
            raise ValueError(f"backup {self.backup!r} is none of {', '.join(BACKUPS)}")
        own = (None,) * len(self.peaks) if self.seconds is None else self.seconds.runs
        columns = own, self.wall.runs, self.cpu.runs, self.peaks
        if len(set(map(len, columns))) > 1:
            raise ValueError("a result has not as many times as peaks")
        facts = {name: getattr(self, name) for name in Result.__struct_fields__ if name != "runs"}
        return Result(**facts, runs=tuple(map(BenchmarkRun, *columns)))


class _Written(Struct, frozen=True):
    results: tuple[_WrittenResult, ...]


def parse_findings(document: Any) -> Findings:
    """Read what `to_json_dict` gave; UsageError, saying what is wrong, for anything else."""
    try:
        results = tuple(each.result() for each in convert(document, _Written).results)
        return replace(convert(document | {"results": ()}, Findings), results=results)
    except ValueError as e:
        raise UsageError(str(e)) from None


def _compares(result: Result, peer: Result) -> bool:
    """Whether the peer's runs did what these did."""
    if peer.tool == BKCTL or (peer.store, peer.jobs) != (result.store, result.jobs):
        return False
    if peer.codec not in (None, result.codec) or len(peer.runs) != len(result.runs):
        return False
    # The peers read everything for an incremental backup.
    return (peer.backup == FULL) == (result.backup == FULL)


def _ratio(result: Result, peer: Result) -> Ratio:
    own = [(run.seconds, other.seconds) for run, other in _pairs(result, peer)]
    told = [(ours, theirs) for ours, theirs in own if ours is not None and theirs is not None]
    return Ratio(
        peer.tool,
        _quotients(told) if len(told) == len(own) else None,
        _quotients([(run.wall, other.wall) for run, other in _pairs(result, peer)]),
    )


def _pairs(result: Result, peer: Result) -> Iterable[tuple[BenchmarkRun, BenchmarkRun]]:
    return zip(result.runs, peer.runs, strict=True)


def _quotients(pairs: Sequence[tuple[float, float]]) -> Spread:
    """The peer's time over ours: of the medians, and the least and greatest of a round."""
    of_rounds = Spread.of([theirs / ours for ours, theirs in pairs])
    ours, theirs = (statistics.median(column) for column in zip(*pairs, strict=True))
    return Spread(theirs / ours, of_rounds.min, of_rounds.max)


def _times(spread: Spread | None, runs: Sequence[float | None]) -> dict[str, object] | None:
    return None if spread is None else _rounded(spread) | {"runs": list(runs)}


def _rounded(spread: Spread) -> dict[str, object]:
    return {name: round(value, 4) for name, value in asdict(spread).items()}
