"""Reports the SQL that bkctl prints or saves for the user, from the functions that write it."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterator
from fnmatch import fnmatch
from functools import wraps
from typing import Any

from bkctl.commands.restore import flashback_report, pd_settings
from bkctl.export.loading import account_files
from bkctl.history.undo.execution import script
from bkctl.restore import left_sql
from bkctl.tidb.schema import repair_statements
from bkctl.ui.reports import row_checks
from tests.sql_forms.forms import NAME
from tests.sql_forms.watch import note

# The tests of that SQL. Hundreds of others print it in passing, and would be slow to record.
WATCHED = (
    "tests/commands/history/*",
    "tests/commands/restore/*test_damage_report.py",
    "tests/export/test_accounts.py",
    "tests/history/undo/*",
    "tests/restore/*test_consequences.py",
    "tests/restore/*test_newer_releases.py",
    "tests/restore/*test_pd_settings.py",
    "tests/restore/*test_ttl.py",
    "tests/restore/test_left_sql.py",
    "tests/restore/tidb/*",
    "tests/verify/rows/*test_backups.py",
    "tests/verify/rows/*test_stores.py",
)
_ADMIN = re.compile(rf"ADMIN (?:{NAME}|[^`;])*;")


def install() -> None:
    """Watch those functions until this process exits."""
    _returning(repair_statements.printable_statements, ";".join)
    _returning(left_sql.write_script)
    _returning(flashback_report._sql)
    _returning(account_files._one_line)
    _returning(row_checks._counter_remedy)
    _returning(row_checks._index_remedy, lambda advice: "".join(_ADMIN.findall(advice)))
    _yielding(pd_settings._sql_lines)
    _yielding(script.script)


def _returning(function: Callable[..., Any], sql_in: Callable[[Any], str] = str) -> None:
    @wraps(function)
    def watched(*args: Any, **options: Any) -> Any:
        result = function(*args, **options)
        _note(sql_in(result))
        return result

    _replace(function, watched)


def _yielding(function: Callable[..., Iterator[str]]) -> None:
    @wraps(function)
    def watched(*args: Any, **options: Any) -> Iterator[str]:
        for line in function(*args, **options):
            _note(line)
            yield line

    _replace(function, watched)


def _note(text: str) -> None:
    path = os.environ.get("PYTEST_CURRENT_TEST", "").partition("::")[0]
    if any(fnmatch(path, each) for each in WATCHED):
        note(text)


def _replace(function: Callable[..., Any], watched: Callable[..., Any]) -> None:
    """Replace a function in its own module, and in those that have imported it."""
    for name, module in list(sys.modules.items()):
        if name.startswith("bkctl.") and vars(module).get(function.__name__) is function:
            setattr(module, function.__name__, watched)
