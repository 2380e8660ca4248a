"""Hold the results on the production-shaped store, and convert them to JSON and Markdown."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import asdict, replace

from bkctl.bench.results import BKCTL, Series, series_json
from bkctl.bench.table import MIB, Row, circumstances, method
from bkctl.codec.text.json_struct import convert
from bkctl.codec.text.size import format_size
from bkctl.ui.terminal.human import format_count
from tests.bench.markdown import markdown_table
from tests.bench.production.shape import StoreShape
from tests.bench.saved_results import WrittenSeries

BASELINE, OPENING = "baseline", "opening"


class StepResult(Series, frozen=True):
    """The measurements of a command on the production-shaped store.

    `temporary` is the peak size of its temporary files in any run, in bytes.
    """

    step: str
    tool: str
    temporary: int


class ProductionFindings(Struct, frozen=True):
    """The results on the production-shaped store, with the circumstances of their run.

    `baseline` is the version of the other bkctl that was measured, if any. `unflushed` is the size
    of the WAL's writes that are not in SST files.
    """

    bkctl: str
    started_at: str
    machine: dict[str, str | int]
    from_disk: bool
    baseline: str | None
    jobs: int
    shape: StoreShape
    unflushed: int
    steps: tuple[StepResult, ...] = ()

    def relative_cpu(self, result: StepResult) -> float | None:
        """Return bkctl's CPU time for a step divided by the baseline's, if both ran it."""
        for other in self.steps:
            if (other.step, other.tool, result.tool) == (result.step, BASELINE, BKCTL):
                return round(result.cpu.median / other.cpu.median, 4)
        return None

    def to_json_dict(self) -> dict[str, object]:
        """Return the results in the JSON form that `parse_production` reads."""
        steps = [series_json(s) | {"relative_cpu": self.relative_cpu(s)} for s in self.steps]
        return asdict(self) | {"shape": asdict(self.shape), "steps": steps}

    def markdown(self) -> str:
        """Return the results as a Markdown table, below the store's sizes and the circumstances."""
        lines = f"**Opening** a {_production_title(self)}", "", _about_production(self), ""
        return "\n".join((*lines, *markdown_table(_step_rows(self)))) + "\n"


class _WrittenStep(WrittenSeries, frozen=True):
    step: str
    tool: str
    temporary: int

    def result(self) -> StepResult:
        """Convert this result from its JSON form; raise ValueError if it is invalid."""
        return StepResult(self.step, self.tool, self.temporary, runs=self.runs())


class _WrittenProduction(Struct, frozen=True):
    steps: Annotated[tuple[_WrittenStep, ...], Meta(min_length=1)]


def parse_production(document: Any) -> ProductionFindings:
    """Parse the results from their JSON form. Raise ValueError if the document is invalid."""
    steps = tuple(each.result() for each in convert(document, _WrittenProduction).steps)
    return replace(convert(document | {"steps": ()}, ProductionFindings), steps=steps)


def _production_title(production: ProductionFindings) -> str:
    shape = production.shape
    return (
        f"production-shaped store: {format_size(shape.manifest)} of MANIFEST, "
        f"{format_count(shape.files, 'SST file')}, {format_size(shape.wal)} of WAL, "
        f"{format_size(shape.raft_log)} of Raft log, {format_count(shape.regions, 'Region')}, "
        f"{format_count(shape.tables, 'table')}"
    )


def _about_production(production: ProductionFindings) -> str:
    where = circumstances(production.bkctl, production.started_at, production.machine)
    return f"{where} {method(len(production.steps[0].runs), production.from_disk)}"


def _step_rows(production: ProductionFindings) -> list[Row]:
    """Return a row for each command on the production-shaped store."""
    rows = []
    for result in production.steps:
        relative = production.relative_cpu(result)
        rows.append(
            {
                "command": result.step,
                "tool": BKCTL if result.tool == BKCTL else f"baseline: {production.baseline}",
                "jobs": str(production.jobs),
                "CPU s": f"{result.cpu.median:.1f}",
                "wall s": f"{result.wall.median:.1f}",
                "MiB": f"{result.peak / MIB:.0f}",
                "temporary MiB": f"{result.temporary / MIB:.0f}",
                "unflushed MiB": f"{production.unflushed / MIB:.0f}",
                "CPU / baseline": "" if relative is None else f"{relative:.2f}",
            }
        )
    return rows
