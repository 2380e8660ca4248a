"""A pytest plugin that ends a run with one line on the tests that did not run, and why."""

from __future__ import annotations

from collections import Counter

import pytest

_DESELECTED = {
    "cluster": "cluster tests (make cluster-test)",
    "thorough": "slower tests (make thorough)",
}
_MOST_REASONS = 5


class SkipSummary:
    """Counts deselected tests by their marker, and skipped tests by their reason."""

    def __init__(self) -> None:
        self._deselected: Counter[str] = Counter()

    def pytest_deselected(self, items: list[pytest.Item]) -> None:
        for item in items:
            marks = (mark for mark in _DESELECTED if f"not {mark}" in item.config.option.markexpr)
            kinds = (_DESELECTED[mark] for mark in marks if item.get_closest_marker(mark))
            self._deselected[next(kinds, "deselected")] += 1

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if hasattr(session.config, "workeroutput"):
            session.config.workeroutput["deselected"] = dict(self._deselected)

    def pytest_testnodedown(self, node: object) -> None:
        """Take the counts from a worker of xdist. Each has collected all tests."""
        self._deselected |= Counter(getattr(node, "workeroutput", {}).get("deselected"))

    def pytest_unconfigure(self, config: pytest.Config) -> None:
        terminal = config.pluginmanager.get_plugin("terminalreporter")
        if terminal is None or hasattr(config, "workeroutput"):
            return
        reasons = Counter(map(_reason, terminal.stats.get("skipped", ()))).most_common()
        parts = [f"{count:,} {kind}" for kind, count in self._deselected.most_common()]
        parts += [f"{count:,} skipped: {reason}" for reason, count in reasons[:_MOST_REASONS]]
        if others := sum(count for _, count in reasons[_MOST_REASONS:]):
            parts.append(f"{others:,} skipped for other reasons (pytest -rs)")
        if parts:
            terminal.write_line(f"Not run: {'; '.join(parts)}.")


def _reason(report: pytest.TestReport) -> str:
    """Return the first line of the reason for a skip, without the details after a colon."""
    reason = report.longrepr[2].removeprefix("Skipped: ").partition("\n")[0].partition(": ")[0]
    # This is pytest's reason if `soak.some` has no case for a normal run.
    return "only for make soak" if reason.startswith("got empty parameter set") else reason
