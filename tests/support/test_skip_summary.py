"""The last line of a run names the tests that did not run."""

import subprocess
import sys

import pytest

from tests.support.oracles import ROOT

CONFTEST = """
from tests.support.skip_summary import SkipSummary
def pytest_configure(config): config.pluginmanager.register(SkipSummary())
"""
TESTS = """
import pytest
@pytest.mark.parametrize("tool", "aaaaaabbbbbccccdddeefg")
def test_skipped(tool): pytest.skip(f"needs {tool}: some\\ndetails")
@pytest.mark.thorough
@pytest.mark.parametrize("case", range(3))
def test_slow(case): pass
@pytest.mark.cluster
@pytest.mark.parametrize("case", range(2))
def test_cluster(case): pass
"""


@pytest.mark.thorough
@pytest.mark.parametrize("workers", ["0", "2"])
def test_each_test_is_counted_once(tmp_path, workers):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_some.py").write_text(TESTS)
    options = "-p", "xdist", "-n", workers, "-m", "not thorough and not cluster", "--basetemp=tmp"
    env = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", *options]
    output = subprocess.check_output(command, cwd=tmp_path, env=env, text=True)
    assert output.count("Not run") == 1
    assert output.splitlines()[-1] == (
        "Not run: 3 slower tests (make thorough); 2 cluster tests (make cluster-test); "
        "6 skipped: needs a; 5 skipped: needs b; 4 skipped: needs c; 3 skipped: needs d; "
        "2 skipped: needs e; 2 skipped for other reasons (pytest -rs)."
    )
