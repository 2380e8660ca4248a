"""Run the forms of SQL statements on a real TiDB.

python -m tests.sql_forms replay           runs the accepted examples again
python -m tests.sql_forms record [TESTS]   adds examples of the new forms in those tests
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from tempfile import NamedTemporaryFile

import pytest

from tests.integration.programs import Release
from tests.sql_forms.forms import (
    ACCEPTED,
    as_line,
    examples_of_new_forms,
    forms_of,
    read_statements,
)
from tests.sql_forms.replay import objection, running_tidb
from tests.sql_forms.watch import RECORDING


def accepted_among(statements: list[str]) -> list[str]:
    """Return the statements that TiDB accepts, and print its errors for the others."""
    accepted = []
    with running_tidb() as port:
        for each in statements:
            if error := objection(port, each):
                print(f"rejected: {each!r}\n  error {error}")
            else:
                accepted.append(each)
    forms = set().union(*map(forms_of, accepted))
    print(f"TiDB accepts {len(accepted)} of {len(statements)} examples, with {len(forms)} forms.")
    return accepted


def replay() -> bool:
    """Return whether TiDB accepts all listed examples."""
    examples = read_statements(ACCEPTED)
    return accepted_among(examples) == examples


def record(tests: list[str]) -> bool:
    """List the new forms that TiDB accepts, and return whether it and the tests had no error."""
    with NamedTemporaryFile() as recording:
        command = sys.executable, "-m", "pytest", "-m", "not cluster", *tests
        run = subprocess.run(command, env=os.environ | {RECORDING: recording.name}, check=False)
        seen = set(read_statements(Path(recording.name)))
    known = read_statements(ACCEPTED)
    new = list(examples_of_new_forms(seen, known))
    accepted = accepted_among(new)
    ACCEPTED.write_text("".join(map(as_line, sorted([*known, *accepted]))))
    return accepted == new and run.returncode == 0


def main() -> int | str:
    try:
        Release().program("tidb-server")
    except pytest.skip.Exception as missing:
        return str(missing)
    match sys.argv[1:]:
        case ["replay"]:
            return 0 if replay() else 1
        case ["record", *tests]:
            return 0 if record(tests) else 1
    return __doc__


if __name__ == "__main__":
    sys.exit(main())
