from __future__ import annotations

import copy
import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from bkctl.bench.results import BenchmarkRun, BenchmarkStore, CommandResult, Findings, Result
from tests.bench.chart import draw
from tests.bench.page import BEGIN, DOCS, END, markdown, put_into, write_page
from tests.bench.production.results import parse_production
from tests.bench.saved_results import parse_findings

PRODUCTION = parse_production(json.loads((DOCS / "benchmark-production.json").read_text()))


def result(tool: str, times: list[float], **changes: Any) -> Result:
    values: dict[str, Any] = {
        "store": "short values",
        "backup": "full",
        "codec": "zstd",
        "jobs": 1,
        "kvs": 1000,
        "plain_bytes": 4_000_000,
        "size": 100,
        "runs": tuple(BenchmarkRun(time, time + 1, time * 2, 5 << 20) for time in times),
    }
    return Result(tool=tool, **(values | changes))


def without_own_time(times: list[float]) -> tuple[BenchmarkRun, ...]:
    return tuple(BenchmarkRun(None, time, time, 1 << 20) for time in times)


FINDINGS = Findings(
    bkctl="1.2.3",
    started_at="2026-11-23T10:15:00Z",
    machine={"system": "Linux", "processor": "A <fast> one & more", "cores": 2, "memory": 1 << 30},
    runs=3,
    peers={"refscan": "", "tar": "tar 1"},
    notes=("ldb is not on this machine",),
    stores=(BenchmarkStore("short values", 1000, 3, 1 << 20),),
    results=(
        result("bkctl", [2.0, 1.0, 4.0]),
        result("bkctl", [1.0, 1.0, 1.0], backup="incremental"),
        result("refscan", [1.0, 2.0, 1.5]),
        result("refscan", [1.0, 2.0, 1.5], jobs=2),
        result("refscan", [1.0, 2.0, 1.5], codec="lz4"),
        result("tar", [], codec=None, kvs=None, runs=without_own_time([6.0, 6.0, 6.0])),
    ),
    commands=(CommandResult("scan", "short values", 1, 100, runs=without_own_time([2.0] * 3)),),
)


def test_ratios_compare_medians_and_give_the_range_over_rounds() -> None:
    ours = FINDINGS.results[0]
    refscan, tar = FINDINGS.ratios(ours)
    assert refscan.peer == "refscan"
    assert refscan.seconds is not None
    assert (refscan.seconds.median, refscan.seconds.min, refscan.seconds.max) == (0.75, 0.375, 2.0)
    assert refscan.wall.median == 2.5 / 3.0
    assert (tar.peer, tar.seconds, tar.wall.median) == ("tar", None, 2.0)


def test_another_tool_is_compared_only_with_equivalent_runs() -> None:
    assert FINDINGS.ratios(FINDINGS.results[1]) == []
    assert FINDINGS.ratios(FINDINGS.results[2]) == []


def test_results_survive_a_json_round_trip() -> None:
    document = json.loads(FINDINGS.to_json_text())
    assert parse_findings(document) == FINDINGS
    first = document["results"][0]
    assert first["seconds"] == {"median": 2.0, "min": 1.0, "max": 4.0, "runs": [2.0, 1.0, 4.0]}
    assert first["kvs_per_second"] == 500.0
    assert first["bytes_per_second"] == 2_000_000.0
    assert first["ratios"]["refscan"]["seconds"] == {"median": 0.75, "min": 0.375, "max": 2.0}
    assert document["results"][-1]["seconds"] is None
    assert document["commands"][0]["relative_cpu"] == (2.0 / 100) / (4.0 / 1000)


def test_the_benchmark_page_shows_the_published_results(tmp_path: Path) -> None:
    for path in DOCS.glob("benchmark*.json"):
        shutil.copy(path, tmp_path)
    before, _, rest = (DOCS / "benchmark.md").read_text().partition(BEGIN)
    (tmp_path / "benchmark.md").write_text(f"{before}{BEGIN}\n{END}{rest.partition(END)[2]}")
    write_page(tmp_path)
    for name in ("benchmark.md", "benchmark.svg"):
        assert (tmp_path / name).read_text() == (DOCS / name).read_text(), "run `make bench-docs`"


Damage = Callable[[dict[str, Any]], object]


@pytest.mark.parametrize(
    "damage",
    [
        lambda top: top.pop("runs"),
        lambda top: top.update(results={}),
        lambda top: top.update(machine=[]),
        lambda top: top["stores"].append(1),
        lambda top: top["results"][0].update(backup="half"),
        lambda top: top["results"][0].update(jobs="1"),
        lambda top: top["results"][0].update(peaks=[1, 2]),
        lambda top: top["results"][0].update(peaks=[]),
        lambda top: top["results"][0].pop("wall"),
        lambda top: top["results"][0]["wall"].update(runs=[1, 0, 1]),
        lambda top: top["results"][0]["wall"].update(runs=[1, "2", 1]),
        lambda top: top["commands"][0].pop("kvs"),
        lambda top: top["commands"][0].update(peaks=[1]),
    ],
)
def test_an_invalid_result_is_refused(damage: Damage) -> None:
    document = copy.deepcopy(json.loads(json.dumps(FINDINGS.to_json_dict())))
    damage(document)
    with pytest.raises(ValueError, match=r"\w"):
        parse_findings(document)


@pytest.mark.parametrize("document", [None, [], 1, "x"])
def test_another_document_is_refused(document: object) -> None:
    with pytest.raises(ValueError, match=r"\w"):
        parse_findings(document)


def test_the_chart_is_well_formed_and_names_what_it_shows() -> None:
    root = ElementTree.fromstring(draw(FINDINGS))
    texts = [element.text or "" for element in root.iter("{http://www.w3.org/2000/svg}text")]
    for label in ("short values, to zstd", "short values, to lz4", "bkctl x1", "refscan x2", "1.3"):
        assert label in texts
    bars = list(root.iter("{http://www.w3.org/2000/svg}rect"))
    assert len(bars) == 1 + 5  # the ground, and one for each full backup


def test_a_chart_can_be_drawn_without_results() -> None:
    empty = Findings("1", "2026", {}, 1, {}, (), (), ())
    ElementTree.fromstring(draw(empty))


def test_tables_are_inserted_between_the_markers_of_a_page() -> None:
    page = f"# Title\n\n{BEGIN}\nold\n{END}\nrest\n"
    once = put_into(page, FINDINGS, PRODUCTION)
    assert once.startswith(f"# Title\n\n{BEGIN}\n")
    assert once.endswith(f"{END}\nrest\n")
    assert "old" not in once
    assert "| short values | full | " in once
    assert put_into(once, FINDINGS, PRODUCTION) == once


@pytest.mark.parametrize("page", ["", BEGIN, f"{END}\n{BEGIN}\n"])
def test_a_page_without_both_markers_cannot_take_a_table(page: str) -> None:
    with pytest.raises(ValueError, match="the page needs the lines"):
        put_into(page, FINDINGS, PRODUCTION)


def test_markdown_compares_whole_processes_and_has_every_note() -> None:
    lines = markdown(FINDINGS).splitlines()
    assert "| backup | 1 | 1,000 | 4.00 | 3.00 | 5 | 1.0 |" in lines
    assert "| scan | 1 | 100 | 2.00 | 2.00 | 1 | 5.0 |" in lines
    assert "| short values | full | 1 | 0.83 (0.50-1.50) | 0.0 | 0.0 | 5 |" in lines
    assert "| short values | incremental | 2 |  | 0.0 |  | 5 |" in lines
    assert "- ldb is not on this machine" in lines
