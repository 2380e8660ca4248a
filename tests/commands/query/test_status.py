"""Test the command that `bkctl status` advises."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from tests.support.commands.doctor_replicas import replicas
from tests.support.console import bkctl


@pytest.mark.usefixtures("one_process")
def test_the_advice_keeps_the_key_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("my key").write_text("ab" * 16)
    options = "--storage", "repo", "--crypter.method", "aes128-ctr", "--crypter.key-file", "my key"
    assert bkctl("backup", "--db", *replicas(1, 2), *options).code == 0
    for expected in ("verify", "restore"):
        (chain,) = bkctl("status", *options, "--json").document["chains"]
        _, *arguments = shlex.split(chain["next"]["command"])
        done = bkctl(*arguments)
        assert (arguments[0], done.code) == (expected, 0), done.stderr
