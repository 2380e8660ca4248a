"""Test that a limit or a missing permission of this host is never reported as damage."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

import pytest

from bkctl.errors import ShortageError, WorkerDiedError
from bkctl.sst.write.writer import SstWriter
from bkctl.store.snapshot import probe_process
from examples.tikv_store import TikvStore
from tests.support.commands.doctor_replicas import KEYS, replicas
from tests.support.console import bkctl, process
from tests.support.inline_execution import inline

pytestmark = pytest.mark.thorough

DAMAGE = re.compile(r"damaged$|corrupt|Nothing can be saved|--recovery|partial", re.MULTILINE)
CAPABILITIES = "-dac_override,-dac_read_search"
UNPRIVILEGED = ("setpriv", f"--bounding-set={CAPABILITIES}", f"--inh-caps={CAPABILITIES}")


@pytest.fixture(autouse=True)
def _in_own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def limited(kind: int, soft: int, hard: int, *args: object) -> subprocess.CompletedProcess[str]:
    return process(*args, "--jobs", 1, preexec_fn=lambda: resource.setrlimit(kind, (soft, hard)))


@contextlib.contextmanager
def closed(path: Path) -> Iterator[None]:
    mode = path.stat().st_mode
    path.chmod(0)
    try:
        yield
    finally:
        path.chmod(mode)


def unprivileged(*args: object) -> subprocess.CompletedProcess[str]:
    """Run bkctl so that file permissions apply, even to root."""
    prefix = UNPRIVILEGED if os.geteuid() == 0 else ()
    if prefix and (not shutil.which("setpriv") or subprocess.run([*prefix, "true"]).returncode):
        pytest.skip("root cannot give up its privileges here")
    command = [*prefix, sys.executable, "-m", "bkctl", *map(str, args)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


def test_the_soft_limit_on_open_files_is_raised_but_not_for_hooks() -> None:
    hook = "--on-success", "ulimit -Sn > limit"
    done = limited(
        resource.RLIMIT_NOFILE, 20, 1000, "backup", "--db", *replicas(1, 2), "--storage", "r", *hook
    )
    assert done.returncode == 0, done.stderr
    assert Path("limit").read_text() == "20\n"


def test_a_low_hard_limit_on_open_files_names_the_number_needed() -> None:
    done = limited(resource.RLIMIT_NOFILE, 100, 100, "doctor", "--db", *replicas(1, 2))
    assert done.returncode == 2
    assert re.search(r"limit on open files is 100; raise the limit to at least \d+", done.stderr)
    assert not DAMAGE.search(done.stdout + done.stderr)


def test_too_little_temporary_space_names_the_amount_and_the_option() -> None:
    with TikvStore(Path("store")) as store:
        store.set_regions([(2, b"", b"", 5)])
        with store.batched():
            for number in range(5000):
                store.write_record(b"k%06d" % number, 20, b"P\x13v\xfa" + os.urandom(250))
        shutil.copytree("store", "with-wal")
    done = limited(resource.RLIMIT_FSIZE, 1 << 19, 1 << 19, "doctor", "--db", "with-wal")
    assert done.returncode == 1
    assert re.search(r"\d MiB", done.stderr)
    assert "--work-dir" in done.stderr
    assert not DAMAGE.search(done.stdout + done.stderr)


def test_a_store_that_may_not_be_read_is_left_out_only_if_the_others_suffice() -> None:
    first, second, third = replicas(1, 2, 3)
    with closed(first / "raft-engine"):
        done = unprivileged("doctor", "--db", first, second, third, "--jobs", 1)
        assert done.returncode == 2
        assert f"This command saves {len(KEYS)} keys" in done.stdout
        assert "--skip-damaged" not in done.stdout
        done = unprivileged("backup", "--db", first, second, "--storage", "r", "--skip-damaged")
        assert done.returncode == 2
        assert "Permission denied" in done.stderr
        assert not list(Path().glob("r/*/backupmeta"))
    with closed(first):
        done = unprivileged("doctor", "--db", first, second, "--jobs", 1)
        assert done.returncode == 2
        assert "a permission is missing" in done.stdout
        assert not DAMAGE.search(done.stdout)


def test_a_backup_that_may_not_be_read_is_not_listed_as_damaged() -> None:
    stores = replicas(1, 2)
    for name in ("one", "two"):
        assert bkctl("backup", "--db", *stores, "--storage", "r", "--name", name).code == 0
    with closed(Path("r/one")):
        done = unprivileged("list", "--storage", "r")
    assert "1 complete backup, 1 unreadable" in done.stdout


def test_a_killed_reader_ends_the_doctor(monkeypatch: pytest.MonkeyPatch) -> None:
    def killed(*args: object) -> NoReturn:
        raise WorkerDiedError(f"killed by {signal.SIGKILL.name}")

    monkeypatch.setattr(probe_process.SnapshotInspector, "open", killed)
    done = bkctl("doctor", "--db", *replicas(1))
    assert (done.code, done.stdout) == (1, "")
    assert "SIGKILL" in done.stderr


def test_a_shortage_in_the_trial_backup_ends_the_doctor(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*args: object, **settings: object) -> NoReturn:
        raise ShortageError(os.strerror(errno.EMFILE))

    stores = replicas(1, 2)
    monkeypatch.setattr(SstWriter, "__init__", fail)
    with inline():
        done = bkctl("doctor", "--db", *stores)
    assert (done.code, done.stdout) == (1, "")
    assert "Too many open files" in done.stderr
