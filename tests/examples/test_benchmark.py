"""Tests the programs in examples/benchmark/."""

from __future__ import annotations

import hashlib
import json
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from bkctl.bench.measure import Measured
from examples.benchmark import cluster_restore, shopgen
from examples.make_store import END_TS
from tests.conftest import SampleStore
from tests.support.oracles import bench_tool


@pytest.mark.thorough
def test_shopgen_writes_the_data_of_the_published_results(tmp_path: Path) -> None:
    shopgen.write_shop(tmp_path, 3000, seed=4)
    data = b"".join(path.read_bytes() for path in sorted(tmp_path.glob("*.csv")))
    assert hashlib.sha256(data).hexdigest().startswith("60df77284ceb9e05")


def refscan(*arguments: object) -> subprocess.CompletedProcess[str]:
    command = [bench_tool("refscan"), *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True)


@pytest.mark.thorough
def test_refscan_reads_a_data_directory_and_any_region_map(
    sample_store: SampleStore, tmp_path: Path
) -> None:
    home, regions = tmp_path / "tikv", tmp_path / "indented.json"
    home.mkdir()
    (home / "db").symlink_to(sample_store.path)
    document = json.loads(sample_store.region_map.read_text())
    regions.write_text(json.dumps(document, indent=2, sort_keys=True))
    done = refscan(home, tmp_path / "out", 0, END_TS, 2, "zstd", regions)
    expected = sample_store.made.full_at_end
    assert done.stdout.split()[:2] == [str(expected.kvs), str(expected.bytes)], done.stderr


@pytest.mark.thorough
def test_refscan_reports_errors(
    sample_store: SampleStore, tmp_path: Path, flip_bytes: Callable[..., None]
) -> None:
    store, out = sample_store.path, tmp_path / "out"
    assert refscan(store, out, 0, "now", 1, "zstd").returncode == 2
    assert refscan(store, out, 0, END_TS, 1, "gzip").returncode == 2
    assert refscan(store, out, 0, END_TS, 1, "zstd", store / "CURRENT").returncode == 2
    assert refscan(store, tmp_path / "no" / "out", 0, END_TS, 1, "zstd").returncode == 1
    for file in store.glob("*.sst"):
        flip_bytes(file, 20, 4)
    done = refscan(store, out, 0, END_TS, 1, "zstd")
    assert (done.returncode, done.stdout) == (5, "")


class FakeCluster:
    """Stands in for TiDB, bkctl and br, and records the first word of each request."""

    def __init__(self) -> None:
        self.databases, self.steps = ["mysql"], []

    def __enter__(self) -> FakeCluster:
        return self

    def __exit__(self, *error: object) -> None:
        pass

    def rows(self, statement: str) -> Sequence[tuple[object, ...]]:
        self.steps.append(statement.split()[0])
        return [(name,) for name in self.databases] if statement == "SHOW DATABASES" else [(7,)]

    def restore(self, tool: str) -> Measured:
        self.steps.append(tool)
        return Measured(wall=9.0, cpu=2.0, peak=50 << 20, stdout='{"check_seconds": 2.5}')


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    fake = FakeCluster()
    monkeypatch.setattr(cluster_restore, "SqlClient", lambda server: fake)
    monkeypatch.setattr(cluster_restore, "run_bkctl", lambda *_: fake.restore("bkctl"))
    monkeypatch.setattr(cluster_restore, "run_measured", lambda *_: fake.restore("br"))
    return fake


def restore_table(backup: Path) -> int:
    (backup / "backupmeta").touch()
    addresses = ["--pd", "pd.invalid:1", "--tidb", "tidb.invalid:1", "--br", "br"]
    return cluster_restore.main(["table", "--backup", str(backup), *addresses, "--runs", "2"])


def test_the_restores_alternate_and_each_is_counted_and_dropped(
    cluster: FakeCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert restore_table(tmp_path) == 0
    rounds = [[tool, "SELECT", "DROP"] for tool in ("bkctl", "br", "br", "bkctl")]
    assert cluster.steps == ["SHOW", *(step for steps in rounds for step in steps)]
    assert capsys.readouterr().out.splitlines()[-2:] == [
        "| bkctl restore --tidb without that check | 2 | 6.5 | 6.5-6.5 |  |  |",
        "| br restore table | 2 | 9.0 | 9.0-9.0 | 2.0 | 50 |",
    ]


def test_an_existing_database_is_never_dropped(cluster: FakeCluster, tmp_path: Path) -> None:
    cluster.databases.append("Shop")
    assert restore_table(tmp_path) == 2
    assert cluster.steps == ["SHOW"]
