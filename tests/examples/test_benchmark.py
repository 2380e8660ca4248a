"""Tests shopgen and refscan in examples/benchmark/."""

from __future__ import annotations

import hashlib
import json
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from examples.benchmark import shopgen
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
