"""Test that xdist keeps the tests of a file, and those of a group, on one worker."""

import subprocess
import sys

import pytest

from tests.support.oracles import ROOT

TESTS = """
import pathlib, pytest
@pytest.mark.parametrize("case", [*range(8), "a@b::c"])
def test_alone(case, worker_id): pathlib.Path(f"{__name__}-{worker_id}").touch()
@pytest.mark.xdist_group("server")
def test_in_group(worker_id): pathlib.Path(f"group-{worker_id}").touch()
"""


@pytest.mark.thorough
def test_each_file_and_each_group_runs_on_one_worker(tmp_path):
    for name in "ab":
        (tmp_path / f"test_{name}.py").write_text(TESTS)
    plugins = "-p", "xdist.plugin", "-p", "tests.support.scheduling"
    command = [sys.executable, "-m", "pytest", *plugins, "-n2", "--dist=loadgroup"]
    env = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run([*command, "--basetemp=tmp"], cwd=tmp_path, env=env, check=True)
    ran = sorted(path.name.split("-") for path in tmp_path.glob("*-gw*"))
    assert [unit for unit, _ in ran] == ["group", "test_a", "test_b"]
    assert {worker for _, worker in ran} == {"gw0", "gw1"}
