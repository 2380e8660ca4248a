"""A second run leaves out exactly the tests that passed in the first."""

import subprocess
import sys

import pytest

from tests.support.oracles import ROOT

CONFTEST = """
from tests.support.passed_tests import PassedTests
def pytest_configure(config): config.pluginmanager.register(PassedTests("passed"))
"""
TESTS = """
import os, pytest
is_fixed = os.path.exists("fixed")
@pytest.fixture(autouse=True)
def servers(request):
    print(request.node.name[-1], end="", file=open("ran", "a"))
    yield
    assert is_fixed or request.node.name != "test_d"
def test_a(): pass
def test_b(): assert is_fixed
def test_c(): is_fixed or pytest.skip()
def test_d(): pass
def test_e():
    if not is_fixed: raise KeyboardInterrupt
"""


@pytest.mark.thorough
def test_failed_skipped_and_interrupted_tests_are_repeated(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_some.py").write_text(TESTS)
    env = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    def run():
        command = [sys.executable, "-m", "pytest", "--basetemp=tmp"]
        return subprocess.call(command, cwd=tmp_path, env=env), (tmp_path / "ran").read_text()

    assert run() == (2, "abcde")
    (tmp_path / "fixed").touch()
    assert run() == run() == (0, "abcdebcde")
