"""Test tab completion, both through `bkctl __complete` and in real shells."""

from __future__ import annotations

import inspect
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
from multiprocessing.connection import wait as wait_ready
from pathlib import Path

import pytest

from bkctl.codec.encryption.cipher import METHODS
from bkctl.commands.options.stored.output_files import SstFiles
from tests.support.console import bkctl

PROMPT = b"ready> "
PATIENCE = 10
_HOME = "BKCTL_TEST_HOME"
_ESCAPE = re.compile(rb"\x1b\[[0-9;?]*[A-Za-z]")


def offered(*words: str, env: dict[str, str] | None = None) -> list[str]:
    """Return the completions that fish gets for the last of `words`."""
    outcome = bkctl("__complete", "fish", *words, env=env)
    assert (outcome.code, outcome.stderr) == (0, "")
    return [line.partition("\t")[0] for line in outcome.stdout.splitlines()]


def in_bash(line: str, replaced: str) -> list[str]:
    return bkctl("__complete", "bash", replaced, line).stdout.splitlines()


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    for name in ("night-1", "night-2", "half", "-rf", "a b", ".hidden", "$(reboot)"):
        (tmp_path / name).mkdir()
        if name != "half":
            (tmp_path / name / "backupmeta").touch()
    (tmp_path / "bkctl.lock").touch()
    return tmp_path


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["ba"], ["backup"]),
        (["--config", "backup", "ver"], ["verify"]),
        (["backup", "--end-t"], ["--end-ts"]),
        (["backup", "--progress", ""], ["auto", "rich", "plain", "none"]),
        (["backup", "--progress=p"], ["--progress=plain"]),
        (["backup", "--region-map", "s"], ["store"]),
        (["backup", "--compression", ""], ["zstd", "lz4", "snappy", "none"]),
        (["backup", "--crypter.method", ""], list(METHODS)),
        (["backup", "--no-ra"], ["--no-raw"]),
        (["backup", "--json", "--js"], []),
        (["backup", "--work-dir", ""], []),
        (["completion", ""], ["bash", "zsh", "fish"]),
        (["nonsense", "--he"], ["--help"]),
    ],
)
def test_matching_candidates_are_offered(words: list[str], expected: list[str]) -> None:
    assert offered(*words) == expected


def test_only_repeatable_options_are_offered_again() -> None:
    left = offered("backup", "--db", "a", "--json", "--")
    assert "--db" in left
    assert "--json" not in left


def test_complete_backups_are_offered_newest_first(repository: Path) -> None:
    storage = f"--storage=local://{repository}"
    assert offered("show", storage, "") == ["latest", "night-2", "night-1"]
    assert offered("restore", "--storage", str(repository), "--name", "n") == ["night-2", "night-1"]
    assert offered("seal", storage, "") == ["half"]
    assert offered("verify", "n", env={"BKCTL_STORAGE": str(repository)}) == ["night-2", "night-1"]


def test_the_configured_repository_is_used(repository: Path) -> None:
    config = repository / "c.toml"
    config.write_text(f"storage = {str(repository)!r}\n")
    assert offered("show", "--config", str(config), "n") == ["night-2", "night-1"]
    config.write_text("storage = [")
    assert offered("show", "--config", str(config), "n") == []


def test_bash_completes_the_text_after_a_colon_or_equals_sign() -> None:
    assert in_bash("bkctl backup --progress=pl", "pl") == ["plain"]
    assert in_bash("bkctl backup --progress=", "") == ["auto", "rich", "plain", "none"]
    assert in_bash("bkctl backup --progress ", "") == ["auto", "rich", "plain", "none"]
    assert in_bash("bkctl backup --db 'a b", "a b") == []
    assert in_bash("bkctl backup --db 'a b' --prog", "--prog") == ["--progress"]


def test_the_codecs_offered_are_those_of_the_help() -> None:
    hint = inspect.get_annotations(SstFiles, eval_str=True)["compression"]
    assert (
        hint.__metadata__[0].help
        == "Compression algorithm for SST files: zstd, lz4, snappy or none."
    )


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("shell", "start"),
    [
        ("bash", ["--norc", "--noprofile", "-i"]),
        ("zsh", ["-f", "-i"]),
    ],
)
def test_tab_completes_in_a_real_shell(shell: str, start: list[str], repository: Path) -> None:
    program = _program(shell)
    script = subprocess.run(["bkctl", "completion", shell], env=_env(), capture_output=True)
    (repository / "script").write_bytes(script.stdout)
    child, terminal = pty.fork()
    if child == 0:
        os.chdir(repository)
        os.execve(program, [shell, *start], _env())
    try:
        load = "autoload -U compinit; compinit -u -D; " if shell == "zsh" else ""
        os.write(terminal, f"{load}. ./script; PS1='rea''dy> '\n".encode())
        _read_until(terminal, PROMPT)
        os.write(terminal, b"bkctl resto\t")
        _read_until(terminal, b"restore")
        os.write(terminal, f"--storage {repository} night-2 --dry\t".encode())
        _read_until(terminal, b"--dry-run")
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        os.close(terminal)


def test_fish_completes(repository: Path) -> None:
    program = _program("fish")
    command = f"bkctl completion fish | source; complete -C 'bkctl show --storage {repository} n'"
    done = subprocess.run(
        [program, "--no-config", "-c", command], env=_env(), capture_output=True, text=True
    )
    assert done.stdout.split() == ["night-2", "night-1"]


def _program(shell: str) -> str:
    program = shutil.which(shell)
    if program is None:
        pytest.skip(f"{shell} is not installed here")
    if not (Path(sys.executable).parent / "bkctl").exists():
        pytest.skip("bkctl is not installed as a program here")
    return program


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Use a temporary home directory, because shells create directories there."""
    monkeypatch.setenv(_HOME, str(tmp_path))


def _env() -> dict[str, str]:
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return {"PATH": path, "HOME": os.environ[_HOME], "TERM": "xterm", "COLUMNS": "200"}


def _read_until(terminal: int, wanted: bytes) -> None:
    """Read from a terminal until `wanted` appears, ignoring escape sequences."""
    seen = b""
    while wanted not in _ESCAPE.sub(b"", seen):
        ready = wait_ready([terminal], PATIENCE)
        assert ready, f"{wanted!r} is not in {seen!r}"
        seen += os.read(terminal, 4096)
