"""Fail if a module imports a test file. What tests share belongs in tests/support/."""

from __future__ import annotations

import re
import sys
from pathlib import Path

TESTS = Path(__file__).parents[1]
# This also finds imports in the code that a test passes to a subprocess.
_IMPORT = re.compile(
    r"\b(?:from|import) tests(?:\.\w+)*\.test_\w+"
    r"|\bfrom (?:tests|\.)[\w.]* import (?:\([^)]*?|[^\n(]*?)\btest_\w+"
)


def imports_of_test_files(folder: Path) -> list[str]:
    return [
        f"{path.relative_to(folder.parent)}: {' '.join(found.split())}"
        for path in sorted(folder.rglob("*.py"))
        for found in _IMPORT.findall(path.read_text())
    ]


if __name__ == "__main__":
    if found := imports_of_test_files(TESTS):
        sys.exit("\n".join(["Move what these files import into tests/support/:", *found]))
