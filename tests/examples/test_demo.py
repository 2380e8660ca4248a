"""The demo runs as written, and so do the commands that it suggests at the end."""

from __future__ import annotations

import csv
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from examples.make_shop import main
from tests.support.oracles import ROOT


@pytest.mark.thorough
def test_the_demo_and_its_suggested_commands_work(tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def run(*command: str) -> str:
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    tour, _, suggestions = run("sh", "examples/demo.sh").partition("What to try next")
    assert [line.split()[1] for line in tour.splitlines() if line.split()[:1] == ["status"]] == [
        "new",
        "shipped",
    ]
    (exported,) = (tmp_path / "demo" / "export").glob("shop.orders.*.csv")
    rows = list(csv.DictReader(exported.read_text().splitlines()))
    assert [int(row["id"]) for row in rows] == list(range(6, 1001))
    shipped = [int(row["id"]) for row in rows if row["status"] == "shipped"]
    assert shipped == list(range(25, 1001, 25))

    commands = [line for line in suggestions.splitlines() if line.startswith("    bkctl ")]
    assert len(commands) == 3
    for command in commands:
        run(*shlex.split(command))


def test_an_existing_directory_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([str(tmp_path)]) == 2
    assert "already exists" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []
