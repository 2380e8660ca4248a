"""Test the version check with Dask workers that cannot import this release's modules."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.remote.dask.machines import dask_cluster

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(
    ("package", "message"),
    [
        ("__version__ = '0.0.9'", "runs bkctl 0.0.9"),
        ("raise ModuleNotFoundError('no bkctl')", "is not installed (no bkctl)"),
    ],
)
def test_a_worker_without_the_bridge_module_is_refused(
    package: str, message: str, tmp_path: Path
) -> None:
    (tmp_path / "bkctl.py").write_text(package)
    file = tmp_path / "cluster.toml"
    file.write_text(f'[stores]\n2 = "{tmp_path}/store"\n')
    with dask_cluster(tmp_path / "cluster") as cluster:
        cluster.start_worker("old", "store-2=2", PYTHONPATH=str(tmp_path))
        options = "--executor", cluster.executor, "--cluster", file
        done = cluster.run("backup", *options, "--storage", tmp_path / "repository")
    assert done.code == 2, done.stderr
    assert message in done.stderr
    assert len(done.stderr.splitlines()) == 1
