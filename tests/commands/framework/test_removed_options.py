"""A script with a removed option fails, and is not sent to an option with another meaning."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.console import bkctl

WAITING = "backup", "prune"
TTL_ADVICE = "is not an option any more; omit it, because TTL is now turned off by default\n"


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("command", WAITING)
@pytest.mark.parametrize("words", [("--wait-lock", "1h"), ("--wait-lock=1h",)])
def test_wait_lock_on_the_command_line(command, words):
    done = bkctl(command, *words)
    said = "bkctl: --wait-lock is not an option any more; use --wait-others\n"
    assert (done.code, done.stderr) == (2, said)


@pytest.mark.parametrize("command", WAITING)
@pytest.mark.parametrize("key", ["wait-lock", "wait_lock", "backup.wait-lock"])
def test_wait_lock_in_the_file(command, key):
    Path("bkctl.toml").write_text(f'{key} = "1h"\n')
    done = bkctl(command)
    assert done.code == 2
    assert done.stderr.endswith(f"{key} is not an option any more; use wait-others\n")


@pytest.mark.parametrize("command", WAITING)
def test_wait_lock_in_the_environment(command):
    done = bkctl(command, env={"BKCTL_WAIT_LOCK": "1h"})
    said = "variable BKCTL_WAIT_LOCK has been removed; rename it to BKCTL_WAIT_OTHERS\n"
    assert (done.code, done.stderr) == (2, f"bkctl: the environment {said}")


def test_the_variable_does_not_stop_a_command_that_never_read_it():
    done = bkctl("tso", "now", env={"BKCTL_WAIT_LOCK": "1h"})
    assert (done.code, done.stderr) == (0, "")


def test_disable_ttl():
    done = bkctl("restore", "--disable-ttl")
    assert (done.code, done.stderr) == (2, f"bkctl: --disable-ttl {TTL_ADVICE}")
    Path("bkctl.toml").write_text("disable-ttl = true\n")
    done = bkctl("restore")
    assert (done.code, done.stderr.endswith(TTL_ADVICE)) == (2, True)


def test_no_verify_in_the_file_names_both_checks():
    Path("bkctl.toml").write_text("[restore]\nno-verify = true\n")
    done = bkctl("list")
    assert done.code == 2
    assert done.stderr.endswith("use skip-file-check for the backup's files, or verify = false\n")
