"""Read the results that `bkctl bench --output` wrote."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import replace

from bkctl.bench.results import (
    FULL,
    INCREMENTAL,
    READ_ALL,
    BenchmarkRun,
    CommandResult,
    Findings,
    Result,
)
from bkctl.codec.text.json_struct import convert

_BACKUPS = (FULL, INCREMENTAL, READ_ALL)


class _StoredTimes(Struct, frozen=True):
    runs: tuple[Annotated[float, Meta(gt=0)], ...]


class WrittenSeries(Struct, frozen=True, kw_only=True):
    """Repeated runs in their JSON form, with one list of values per measurement."""

    peaks: Annotated[tuple[int, ...], Meta(min_length=1)]
    wall: _StoredTimes
    cpu: _StoredTimes
    seconds: _StoredTimes | None = None

    def runs(self) -> tuple[BenchmarkRun, ...]:
        """Return each run's measurements; raise ValueError if the lists differ in length."""
        own = (None,) * len(self.peaks) if self.seconds is None else self.seconds.runs
        columns = own, self.wall.runs, self.cpu.runs, self.peaks
        if len(set(map(len, columns))) > 1:
            raise ValueError(
                "a benchmark result is invalid: it has different numbers of time measurements "
                "and memory measurements"
            )
        return tuple(map(BenchmarkRun, *columns))


class _WrittenResult(WrittenSeries, frozen=True):
    tool: str
    store: str
    backup: str
    jobs: int
    plain_bytes: int
    size: int
    codec: str | None = None
    kvs: int | None = None

    def result(self) -> Result:
        """Convert this benchmark result from its JSON form; raise ValueError if it is invalid."""
        if self.backup not in _BACKUPS:
            raise ValueError(
                f"a benchmark result is invalid: the backup type {self.backup!r} is not one "
                f"of {', '.join(_BACKUPS)}"
            )
        facts = {name: getattr(self, name) for name in Result.__struct_fields__ if name != "runs"}
        return Result(**facts, runs=self.runs())


class _WrittenCommand(WrittenSeries, frozen=True):
    command: str
    store: str
    jobs: int
    kvs: int

    def result(self) -> CommandResult:
        """Convert this result from its JSON form; raise ValueError if it is invalid."""
        return CommandResult(self.command, self.store, self.jobs, self.kvs, runs=self.runs())


class _Written(Struct, frozen=True):
    results: tuple[_WrittenResult, ...]
    commands: tuple[_WrittenCommand, ...]


def parse_findings(document: Any) -> Findings:
    """Parse benchmark results from their JSON form. Raise ValueError if the document is invalid."""
    written = convert(document, _Written)
    return replace(
        convert(document | {"results": (), "commands": ()}, Findings),
        results=tuple(each.result() for each in written.results),
        commands=tuple(each.result() for each in written.commands),
    )
