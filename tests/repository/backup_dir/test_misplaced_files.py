"""Tests that commands say where br's files are if they were collected into other directories."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.console import bkctl
from tests.support.oracles import require_shared

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.mark.parametrize("place", ["b/node {}", "node {}"])
def test_the_printed_command_puts_the_files_in_place(tmp_path: Path, place: str) -> None:
    repository = tmp_path / "repo"
    shutil.copytree(require_shared() / "br-raw-v5.2.1", repository / "b")
    (repository / "b").chmod(0o700)
    for number, path in enumerate(sorted(repository.glob("b/*.sst"))):
        (repository / place.format(number)).mkdir()
        path.rename(repository / place.format(number) / path.name)
    export = ("export", "b", "--to", tmp_path / "out", "--format", "csv")
    restore = ("restore", "b", "--to", tmp_path / "db")
    commands = [("verify", "b"), ("copy", repository, tmp_path / "copy", "b")]
    for command in (export, restore, ("scan", "b")):
        commands += [command, (*command, "--skip-damaged")]
    for command in commands:
        outcome = bkctl(*command, env={"BKCTL_STORAGE": str(repository)})
        said = outcome.stdout + outcome.stderr
        assert outcome.code == 5, (command, said)
        assert f"(2) are in {repository / place.format(0)}/, " in said, (command, said)
    (remedy,) = set(re.findall(r"into place with `(.*)`", said))
    subprocess.run(["sh", "-c", remedy], check=True)
    assert bkctl("verify", "b", "--storage", repository).code == 0
