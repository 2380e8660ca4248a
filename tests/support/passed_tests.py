"""A pytest plugin that lets a long run continue after an interruption."""

from pathlib import Path

import pytest


class PassedTests:
    """Appends each test that passes to a file, and leaves out the tests that the file lists."""

    def __init__(self, path):
        self._path = Path(path)
        self._path.touch()
        self._before = set(self._path.read_text().splitlines())
        self._phases = []
        self._left_out = 0

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items):
        remaining = [item for item in items if item.nodeid not in self._before]
        self._left_out = len(items) - len(remaining)
        items[:] = remaining

    def pytest_runtest_logreport(self, report):
        self._phases.append(report.outcome)

    def pytest_runtest_logfinish(self, nodeid):
        # The teardown counts too, because it checks that the servers have survived.
        if self._phases == ["passed"] * 3:
            with self._path.open("a") as file:
                print(nodeid, file=file)
        self._phases = []

    def pytest_sessionfinish(self, session):
        if self._left_out and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter):
        if self._left_out:
            terminalreporter.write_line(f"Passed in earlier runs: {self._left_out:,}.")
