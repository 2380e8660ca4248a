"""Find the programs of one TiDB release through an environment variable."""

from __future__ import annotations

import glob
import os
import re
import subprocess
from functools import cached_property
from pathlib import Path

import pytest

TESTED = "BKCTL_CLUSTER_BIN"
NEWER = "BKCTL_CLUSTER_NEWER_BIN"


class Release:
    """The programs in the directory that a variable names.

    The value can be a pattern, because TiUP keeps each program in a directory of its own:
    `~/.tiup/components/*/v8.5.1`.
    """

    def __init__(self, variable: str = TESTED) -> None:
        self.variable = variable

    def program(self, name: str) -> Path:
        """Return the path of a program, or skip the test if it is not available."""
        pattern = os.environ.get(self.variable)
        if not pattern:
            pytest.skip(f"needs {name}: set {self.variable} to a directory with TiDB's programs")
        pattern = os.path.expanduser(pattern)
        directories = [pattern] if os.path.isdir(pattern) else sorted(glob.glob(pattern))
        found = [path for each in directories if (path := Path(each, name)).is_file()]
        if not found:
            pytest.skip(f"{self.variable}={pattern} has no {name}")
        if len(found) > 1:
            pytest.fail(f"{self.variable} must match one {name}, but matches {found}")
        return found[0].absolute()

    @cached_property
    def version(self) -> tuple[int, int, int]:
        """Return the major, minor and patch version of TiKV."""
        return self._version_of("tikv-server", "--version")

    @cached_property
    def tidb_version(self) -> tuple[int, int, int]:
        """Return the version of TiDB, which can be older than TiKV, as during an upgrade."""
        return self._version_of("tidb-server", "-V")

    def _version_of(self, name: str, option: str) -> tuple[int, int, int]:
        text = subprocess.check_output([self.program(name), option], text=True)
        found = re.search(r"Release Version:\s*v?(\d+)\.(\d+)\.(\d+)", text)
        assert found, text
        return int(found[1]), int(found[2]), int(found[3])
