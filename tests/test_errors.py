"""The remedy for a missing library installs that library into bkctl's own environment."""

from __future__ import annotations

import re
import shlex
import sys
from pathlib import Path

from bkctl.errors import missing_library

ROOT = Path(__file__).parents[1]


def test_the_remedy_uses_the_interpreter_of_bkctl():
    command = str(missing_library("bkctl export", "pyarrow>=20.0")).partition("Run: ")[2]
    assert shlex.split(command) == [sys.executable, "-m", "pip", "install", "pyarrow>=20.0"]


def test_remedies_name_declared_requirements_and_never_bkctl_itself():
    declared = (ROOT / "pyproject.toml").read_text()
    named = set()
    for path in (*ROOT.glob("bkctl/**/*.py"), *ROOT.glob("docs/*.md"), ROOT / "README.md"):
        text = path.read_text()
        assert not re.search(r"install ['\"]?bkctl\[", text), path
        named |= set(re.findall(r'"[a-z-]+>=[\d.]+"', text))
    assert len(named) >= 8
    assert [each for each in named if each not in declared] == []
