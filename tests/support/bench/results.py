"""Sample results of a benchmark."""

from __future__ import annotations

from typing import Any

from bkctl.bench.results import (
    BenchmarkRun,
    BenchmarkStore,
    CommandResult,
    Findings,
    Result,
)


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
