"""A scheduled command always ends, runs its hook and writes its metrics."""

import json
import signal
import subprocess
import sys

import pytest

from bkctl.process import watchdog
from examples.make_store import END_TS
from tests.support.running_store import wait_until

pytestmark = pytest.mark.thorough

# A thread that blocks the signals and never returns is like one that is stuck on a mount.
HANGING = """
import os, pkgutil, signal, sys, threading
from bkctl.__main__ import program
from bkctl.process import watchdog

def hang(*arguments):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    open("hangs", "w").close()
    threading.Event().wait()

def look(self, signals, has_progressed, look=watchdog.Watchdog.look):
    return look(self, signals, has_progressed=has_progressed or not os.path.exists("hangs"))

owner, name, limit = sys.argv.pop(1).split()
setattr(pkgutil.resolve_name(owner), name, hang)
watchdog.Watchdog.look, watchdog.LOOK_SECONDS = look, 0.05
setattr(watchdog, limit, 0.2)
program()
"""
LOCAL = "bkctl.storage.local:LocalStorage"
REPORTS = (
    *("--on-failure", "echo && cat >>failure-$BKCTL_EXIT_CODE", "--on-success", "echo && touch ok"),
    *("--metrics-file", "run.prom", "--storage", "repo"),
)


@pytest.fixture
def start(tmp_path, sample_store):
    """Return a function that starts bkctl in cron's environment."""

    def start(command, *options, hangs="", output=subprocess.PIPE):
        if command == "backup":
            options += ("--db", sample_store.path, "--end-ts", END_TS, "--jobs", 1, "--name", "a")
        program = ("-c", HANGING, hangs) if hangs else ("-m", "bkctl")
        return subprocess.Popen(
            [sys.executable, *program, command, *map(str, options), *REPORTS],
            cwd=tmp_path,
            env={"PATH": "/usr/bin:/bin", "HOME": str(tmp_path)},
            stdout=output,
            stderr=output,
            text=True,
        )

    return start


def ended(process):
    try:
        stderr = process.communicate(timeout=120)[1]
    finally:
        process.kill()
    return process.returncode, stderr


@pytest.mark.parametrize(
    ("command", "place"),
    [
        ("backup", f"{LOCAL} save_files"),
        ("backup", "bkctl.repository.backup_dir.directory:BackupDir publish"),
        ("status", f"{LOCAL} list_folders"),
        ("status", "bkctl.cli warn_about_misspelled_variables"),
    ],
    ids=["a worker's upload", "main thread", "status", "options"],
)
def test_a_stall_ends_the_command(start, tmp_path, command, place):
    code, stderr = ended(start(command, hangs=f"{place} STALL_SECONDS"))
    assert (code, "made no progress" in stderr) == (1, True), stderr
    assert "no progress" in json.loads((tmp_path / "failure-1").read_text())["errors"][0]["message"]
    assert "exit_code 1" in (tmp_path / "run.prom").read_text()
    assert not list(tmp_path.glob("repo/*/backupmeta"))
    if command == "backup":
        assert ended(start(command, "--resume"))[0] == 0


def test_sigterm_ends_a_stuck_command(start, tmp_path):
    process = start("status", hangs=f"{LOCAL} list_folders SIGNAL_SECONDS")
    wait_until((tmp_path / "hangs").exists)
    process.terminate()
    assert ended(process)[0] == 143
    assert json.loads((tmp_path / "failure-143").read_text())["status"] == "cancelled"


def test_slow_progress_is_no_stall_and_ctrl_c_waits_for_the_cleanup():
    dog = watchdog.Watchdog()
    assert not any(dog.look(set(), has_progressed=False) for _ in range(2000))
    dog.limits_stalls = True
    assert not any(dog.look(set(), has_progressed=n % 900 == 0) for n in range(2700))
    assert "15 minutes" in str(dog.look(set(), has_progressed=False))
    assert not any(dog.look({signal.SIGINT}, has_progressed=True) for _ in range(100))
    assert dog.look({signal.SIGTERM}, has_progressed=True).signum == signal.SIGTERM


def test_after_sigterm_a_backup_may_publish_for_as_long_as_that_progresses():
    dog = watchdog.Watchdog()
    with dog.finishing():
        assert not any(dog.look({signal.SIGTERM}, has_progressed=True) for _ in range(100))
        assert not any(dog.look(set(), has_progressed=False) for _ in range(19))
        assert dog.look(set(), has_progressed=False).signum == signal.SIGTERM


def test_unwritable_output_changes_neither_the_hook_nor_a_failure(start, tmp_path):
    with open("/dev/full", "w") as full:
        assert ended(start("backup", output=full))[0] == 1
        assert (tmp_path / "ok").exists()
        assert (tmp_path / "repo/a/backupmeta").exists()
        min(tmp_path.glob("repo/a/*.sst")).unlink()
        assert ended(start("verify", output=full))[0] == 5
    assert json.loads((tmp_path / "failure-5").read_text())["status"] == "damaged"
