"""Test that each command's refusal of a damaged store ends with the doctor's command."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.commands.doctor_replicas import replicas
from tests.support.console import bkctl

COMMANDS = (
    "backup --storage other --db",
    "export --to out --db",
    "regions --db",
    "ranges --db",
    "changes --start-ts 1 --db",
    "verify --storage repo --against",
)


@pytest.mark.thorough
@pytest.mark.usefixtures("one_process")
def test_every_command_points_to_the_doctor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (store,) = replicas(1)
    shutil.move(store / "raft-engine", "log")
    access = "--raft-dir", "log", "--allow-minority"
    assert bkctl("backup", "--db", store, "--storage", "repo", *access).code == 7
    (store / "db" / "CURRENT").unlink()
    for command in COMMANDS:
        done = bkctl(*command.split(), store, *access)
        assert done.code, command
        assert done.stderr.endswith(f"run: bkctl doctor --db '{store}' --raft-dir log\n"), command
