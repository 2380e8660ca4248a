"""A pytest plugin that fails a test if it causes a form of SQL that TiDB has not accepted.

The fakes report each statement with `note`, which does nothing outside pytest.
"""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path

import pytest

from bkctl.user_data import unmarked
from tests.sql_forms.forms import ACCEPTED, as_line, forms_of, read_statements, statements_in

RECORDING = "SQL_FORMS_RECORDING"
"""The variable that names a file, to which new statements are added instead of failing a test."""
_MOST_SHOWN = 5

_active: list[FormWatch] = []


def note(text: str, *values: object) -> None:
    """Report SQL that bkctl has sent or printed, with `values` for its `%s` placeholders."""
    for watch in _active:
        watch.note(text % tuple(map(repr, values)) if values else text)


class FormWatch:
    """Compares statements with the accepted examples, from whichever thread they come."""

    def __init__(self, recording: str | None = None) -> None:
        self._recording = recording
        self._unknown: dict[str, str] = {}
        self._accepted = frozenset().union(*map(forms_of, read_statements(ACCEPTED)))

    def note(self, text: str) -> None:
        for statement in statements_in(unmarked(text)):
            new = forms_of(statement) - self._accepted
            if new and self._recording:
                with Path(self._recording).open("ab", buffering=0) as file:
                    file.write(as_line(statement).encode())
            else:
                self._unknown.update(dict.fromkeys(new, statement))

    def pytest_configure(self) -> None:
        _active.append(self)

    def pytest_unconfigure(self) -> None:
        _active.remove(self)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None]:
        try:
            yield
        finally:
            unknown, self._unknown = self._unknown, {}
        # A real TiDB has judged the statements of a cluster test.
        if unknown and not item.get_closest_marker("cluster"):
            shown = sorted(unknown.items())[:_MOST_SHOWN]
            pytest.fail(
                "No real TiDB has accepted these forms of SQL:\n"
                + "".join(f"  {form}\n    in {statement[:300]!r}\n" for form, statement in shown)
                + f"If they are right, run: make sql-forms TESTS={item.location[0]} "
                "BKCTL_CLUSTER_BIN=DIR",
                pytrace=False,
            )

    pytest_runtest_teardown = pytest_runtest_call
