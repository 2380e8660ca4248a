from __future__ import annotations

import copy
import json
from collections.abc import Callable
from typing import Any
from xml.etree import ElementTree

import pytest

from bkctl.bench.chart import draw
from bkctl.bench.results import (
    Findings,
    parse_findings,
)
from bkctl.bench.table import BEGIN, END, markdown, parts, put_into
from bkctl.errors import UsageError
from tests.support.bench.results import FINDINGS
from tests.support.oracles import ROOT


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


def test_a_file_of_an_earlier_release_is_read() -> None:
    document = json.loads(FINDINGS.to_json_text())
    del document["commands"], document["from_disk"], document["production"]
    assert parse_findings(document).results == FINDINGS.results


def test_the_benchmark_page_shows_the_published_results() -> None:
    findings = parse_findings(json.loads((ROOT / "docs/benchmark.json").read_text()))
    page = (ROOT / "docs/benchmark.md").read_text()
    assert put_into(page, findings) == page, "run `make bench-docs`"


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
    with pytest.raises(UsageError):
        parse_findings(document)


@pytest.mark.parametrize("document", [None, [], 1, "x"])
def test_another_document_is_refused(document: object) -> None:
    with pytest.raises(UsageError):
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
    once = put_into(page, FINDINGS)
    assert once.startswith(f"# Title\n\n{BEGIN}\n")
    assert once.endswith(f"{END}\nrest\n")
    assert "old" not in once
    assert "| short values | full | " in once
    assert put_into(once, FINDINGS) == once


@pytest.mark.parametrize("page", ["", BEGIN, f"{END}\n{BEGIN}\n"])
def test_a_page_without_both_markers_cannot_take_a_table(page: str) -> None:
    assert parts(page) is None


def test_markdown_compares_whole_processes_and_has_every_note() -> None:
    lines = markdown(FINDINGS).splitlines()
    assert "| backup | 1 | 1,000 | 4.00 | 3.00 | 5 | 1.0 |" in lines
    assert "| scan | 1 | 100 | 2.00 | 2.00 | 1 | 5.0 |" in lines
    assert "| short values | full | 1 | 0.83 (0.50-1.50) | 0.0 | 0.0 | 5 |" in lines
    assert "| short values | incremental | 2 |  | 0.0 |  | 5 |" in lines
    assert "- ldb is not on this machine" in lines
