"""Tests the order, the checks and the arithmetic of the comparison with br, without a cluster."""

from __future__ import annotations

import argparse
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from bkctl.bench.measure import Measured
from bkctl.errors import BkctlError, UsageError
from examples.benchmark import against_br, local_cluster
from examples.benchmark.local_cluster import Cost, LocalCluster


class Lab:
    """Stands in for TiDB, the cluster and the workload, and records what happens."""

    def __init__(self) -> None:
        self.steps: list[str] = []
        self.pairs = 7

    def rows(self, statement: str) -> list[tuple[object, ...]]:
        if statement.startswith("DROP"):
            self.steps.append(statement)
        return [("t",)] if statement.startswith("SHOW") else [("db", "t", 1, self.pairs, 70)]

    def measure_idle_load(self) -> None:
        pass

    def cost(self, run: Callable[[], Measured], aftermath: float) -> Cost:
        return Cost(run(), {"tikv": 3.0, "tidb": 0.5, "pd": 0.1})

    @contextmanager
    def running(self, latencies: list[float]) -> Iterator[None]:
        yield
        latencies += [number / 1000 for number in range(1, 101)]


class FakeTool:
    def __init__(self, name: str, lab: Lab) -> None:
        self.name, self._lab, self.restored_pairs = name, lab, lab.pairs

    def back_up(self, path: Path, base: Path | None = None) -> Measured:
        assert base is None or base.is_dir()
        path.mkdir(parents=True)
        (path / "1.sst").write_bytes(bytes(100_000 if base else 300_000))
        self._lab.steps.append(f"{self.name} {path.name}")
        return Measured(wall=9.0, cpu=2.0, peak=0, stdout="")

    def restore(self, path: Path, table: str | None) -> Measured:
        assert path.parent.name == self.name
        self._lab.steps.append(f"{self.name} restore {table}")
        self._lab.pairs = self.restored_pairs
        return Measured(wall=4.0, cpu=1.0, peak=0, stdout="")


@pytest.fixture
def setup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    lab = Lab()
    monkeypatch.setattr(against_br, "Workload", lambda *_: nullcontext(lab))
    monkeypatch.setattr(against_br, "time", SimpleNamespace(wal=0, sleep=lambda seconds: None))
    options = argparse.Namespace(
        wal=0,
        tidb="tidb.invalid",
        database="db",
        table="t",
        storage=tmp_path,
        runs=2,
        rate=1,
        seconds=5,
    )
    tools = [FakeTool("bkctl", lab), FakeTool("br", lab)]
    comparison = against_br.Comparison(options, lab, lab, tools)
    return SimpleNamespace(wal=0, lab=lab, tools=tools, comparison=comparison)


def test_the_backups_alternate_and_the_servers_count(setup: SimpleNamespace) -> None:
    setup.comparison.backups()
    assert setup.lab.steps == [
        f"{tool} {kind}"
        for tools in (("bkctl", "br"), ("br", "bkctl"))
        for kind in ("full", "full", "changes")
        for tool in tools
    ]
    lines = against_br.markdown(setup.comparison.results).splitlines()
    costs = "9.0 (9.0-9.0) | 5.6 (5.6-5.6) | 2.0 | 3.0 | 0.5 | 0.1"
    assert f"| Full backup | br | {costs} | 0.3 |" in lines
    assert f"| Incremental backup | bkctl | {costs} | 0.1 |" in lines
    assert "| br | 200 | 50 | 99 (99-99) | 9.0 (9.0-9.0) |" in lines


def test_each_restore_follows_a_drop(setup: SimpleNamespace) -> None:
    setup.comparison.backups()
    setup.lab.steps.clear()
    setup.comparison.restores()
    drops = {None: "DROP DATABASE `db`", "t": "DROP TABLE `db`.`t`"}
    assert setup.lab.steps == [
        step
        for tools in (("bkctl", "br"), ("br", "bkctl"))
        for table, drop in drops.items()
        for tool in tools
        for step in (drop, f"{tool} restore {table}")
    ]


def test_a_wrong_restore_ends_the_run_and_the_backups_stay(
    setup: SimpleNamespace, tmp_path: Path
) -> None:
    setup.tools[1].restored_pairs = 6
    with pytest.raises(BkctlError, match=r"br restored .*\(6, 70\).* instead of .*\(7, 70\)"):
        setup.comparison.restores()
    assert len(list(tmp_path.glob("*/full/1.sst"))) == 2


def test_a_cost_has_the_later_work_but_not_the_idle_load(monkeypatch: pytest.MonkeyPatch) -> None:
    server = SimpleNamespace(wal=0, now=0.0, cpu=0.0, backlog=0.0)

    def sleep(seconds: float) -> None:
        done = min(server.backlog, seconds)
        server.now, server.backlog = server.now + seconds, server.backlog - done
        server.cpu += 0.2 * seconds + done

    def run() -> Measured:
        server.backlog = 9.0
        sleep(2)
        return Measured(wall=2.0, cpu=1.5, peak=0, stdout="")

    def process(pid: int) -> SimpleNamespace:
        assert pid == os.getpid()
        return SimpleNamespace(wal=0, cpu_times=lambda: (server.cpu, 0.0))

    clock = SimpleNamespace(wal=0, sleep=sleep, monotonic=lambda: server.now)
    monkeypatch.setattr(local_cluster, "time", clock)
    monkeypatch.setattr(local_cluster.psutil, "Process", process)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        address = f"127.0.0.1:{listening.getsockname()[1]}"
        cluster = LocalCluster(SimpleNamespace(wal=0, rows=lambda _: [("tikv", address)]))
    cluster.measure_idle_load()
    assert cluster.cost(run, aftermath=1).cpu == pytest.approx(10.5)


def test_a_server_that_cannot_be_measured_is_refused() -> None:
    with pytest.raises(UsageError, match=r"cannot measure tikv at tikv\.invalid:0"):
        LocalCluster(SimpleNamespace(wal=0, rows=lambda _: [("tikv", "tikv.invalid:0")]))
