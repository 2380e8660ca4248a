"""The commands that docs/export.md prints for loading an export, run against a test's server."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.export.mariadb import Server
from tests.integration.programs import Release
from tests.support.oracles import ROOT

SCRIPT, BY_HAND, LIGHTNING = "With the mysql client", "One table by hand", "With TiDB Lightning"
CLIENT = "mysql --host 10.0.0.2 --port 4000 --user root"


def recipe(heading: str, language: str = "sh") -> str:
    """Return the first code block in `language` of a section of the manual."""
    manual = (ROOT / "docs" / "export.md").read_text("utf-8")
    section = manual.partition(f"\n### {heading}\n")[2].partition("\n##")[0]
    found = re.search(rf"^```{language}\n(.*?)^```$", section, re.M | re.S)
    assert found is not None, heading
    return found[1]


def run(commands: str, export: Path, server: Server, code: int = 0) -> str:
    """Run shell commands with the manual's directory and server replaced; return their stderr."""
    client = shutil.which("mariadb")
    if client is None:
        pytest.skip("the mariadb client is not installed (Debian's mariadb-client-core)")
    programs = {"mysql": [client, "--no-defaults"]}
    if "tidb-lightning" in commands:
        # The default checkpoint file is shared by all runs on a machine.
        lightning = str(Release().program("tidb-lightning"))
        programs["tidb-lightning"] = [lightning, "--enable-checkpoint=false"]
    places = {
        "/srv/saved": shlex.quote(str(export)),
        "10.0.0.2": "127.0.0.1",
        "4000": str(server.port),
        "10080": str(server.status_port),
    }
    commands = re.sub(r"/srv/saved|10\.0\.0\.2|\b(4000|10080)\b", lambda m: places[m[0]], commands)
    with tempfile.TemporaryDirectory() as directory:
        for name, words in programs.items():
            Path(directory, name).write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
            Path(directory, name).chmod(0o755)
        path = f"{directory}{os.pathsep}{os.environ['PATH']}"
        done = subprocess.run(
            ["bash", "-ec", commands],
            cwd=directory,
            env=os.environ | {"PATH": path, "TMPDIR": directory, "TZ": "Asia/Tokyo"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            check=False,
        )
    assert done.returncode == code, done.stdout[-2000:] + done.stderr[-4000:]
    return done.stderr
