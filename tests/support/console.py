"""Run the command line in tests, isolated from the user's settings."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from typer.testing import CliRunner

from bkctl.cli import app
from bkctl.regions import pd
from bkctl.regions.region import Region
from bkctl.ui.terminal import log, redaction

# A restore creates a missing home for its checkpoint, so no test may rely on this path's absence.
NO_HOME = os.path.join(tempfile.gettempdir(), f"no-home-{os.urandom(8).hex()}")


class Outcome:
    """The exit code and output of a command."""

    def __init__(self, code: int, stdout: str, stderr: str) -> None:
        self.code, self.stdout, self.stderr = code, stdout, stderr

    @property
    def document(self) -> Any:
        """The one JSON document on stdout."""
        assert self.stdout, f"exit code {self.code} without a document: {self.stderr}"
        return json.loads(self.stdout)


def bkctl(*args: object, env: dict[str, str] | None = None) -> Outcome:
    """Run a command in this process, without the user's home directory and BKCTL_* variables.

    `env` sets additional environment variables.
    """
    alone: dict[str, str | None] = {name: None for name in os.environ if name.startswith("BKCTL_")}
    alone |= {"XDG_CONFIG_HOME": NO_HOME, "HOME": NO_HOME, "COLUMNS": None, **(env or {})}
    result = CliRunner().invoke(app, [str(arg) for arg in args], env=alone)
    log.use(log.LogFormat.TEXT)
    redaction.use(False)
    unexpected = result.exception
    if unexpected is not None and not isinstance(unexpected, SystemExit):
        raise unexpected
    is_ok = re.search(r'^  "status": "ok",?$', result.stdout, re.MULTILINE)
    assert not (is_ok and result.exit_code), f"the status is ok, with exit code {result.exit_code}"
    return Outcome(result.exit_code, result.stdout, result.stderr)


def process(*args: object, **settings: Any) -> subprocess.CompletedProcess[str]:
    """Run `python -m bkctl` in a subprocess; `settings` are passed to `subprocess.run`."""
    return subprocess.run(
        [sys.executable, "-m", "bkctl", *map(str, args)],
        **{"capture_output": True, "text": True, "timeout": 60, **settings},
    )


def write_map(path: Path, *regions: Region) -> Path:
    """Write regions to a file as PD's JSON."""
    path.write_text(pd.dump(regions))
    return path
