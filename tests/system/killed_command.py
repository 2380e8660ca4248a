"""Runs a command in a process group of its own, and kills the group at a chosen file change."""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import tempfile
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from bkctl.cli import app


def run_until(moment: int, folder: Path, words: Sequence[object]) -> tuple[int, int]:
    """Run a command in `folder` until its file change number `moment`, or to its end if that is 0.

    Its home and temporary directories are in `folder`/disk, and its output goes to `folder`/shown.
    Each file that it removes from `folder`/disk is first copied to `folder`/disk/removed.
    Return the exit code and the number of changes.
    """
    for name in ("home", "tmp", "removed"):
        (folder / "disk" / name).mkdir(parents=True, exist_ok=True)
    context = multiprocessing.get_context("forkserver")
    count = context.Value("i", 0)
    process = context.Process(target=_run, args=(list(map(str, words)), folder, moment, count))
    process.start()
    process.join()
    assert process.exitcode is not None
    return process.exitcode, count.get_obj().value


def _run(words: list[str], folder: Path, moment: int, count: Any) -> None:
    os.setsid()
    os.chdir(folder)
    group, disk, own = os.getpid(), folder / "disk", threading.local()
    for name in [each for each in os.environ if each.startswith(("BKCTL_", "XDG_"))]:
        del os.environ[name]
    os.environ.update(HOME=str(disk / "home"), TMPDIR=str(disk / "tmp"), BKCTL_PRIORITY="normal")
    tempfile.tempdir = None
    shown = os.open("shown", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.dup2(shown, 1)
    os.dup2(shown, 2)

    def keep(name: str, parent: int | None) -> None:
        base = Path.cwd() if parent in (None, -1) else Path(f"/proc/self/fd/{parent}").resolve()
        path = base / os.fsdecode(name)
        if path.is_relative_to(disk) and path.is_file() and not path.is_symlink():
            copy = disk / "removed" / f"{path.name[:200]}-{os.urandom(4).hex()}"
            copy.write_bytes(path.read_bytes())

    def watch(event: str, args: tuple[Any, ...]) -> None:
        is_write = event == "open" and args[2] & (os.O_WRONLY | os.O_RDWR)
        if not (is_write or event in ("os.link", "os.rename", "os.remove")) or vars(own):
            return
        with count.get_lock():
            count.value += 1
            if count.value == moment:
                os.killpg(group, signal.SIGKILL)
        if event == "os.remove":
            own.is_copying = True
            with suppress(FileNotFoundError):
                keep(*args)
            del own.is_copying

    sys.argv = ["bkctl", *words]
    sys.addaudithook(watch)
    app(prog_name="bkctl")
