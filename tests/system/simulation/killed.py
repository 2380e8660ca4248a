"""Runs a backup that is killed, which needs a separate process and about a second."""

from __future__ import annotations

import random
import subprocess
import sys

from tests.system.simulation.clock import MINUTE
from tests.system.simulation.life import Life
from tests.system.simulation.site import Published, Unfinished

# The backup is published with about the seventh change.
MOST_CHANGES = 9
# A backup can be resumed only once backup.lock has been renamed from its temporary name.
_DYING = """
import itertools, os, signal, sys, time
time.time, time.time_ns = lambda: {ms} / 1000, lambda: {ms} * 1_000_000
from bkctl.__main__ import program

def count(event, args, pid=os.getpid(), seen=itertools.count(1)):
    is_change = event in ("os.rename", "os.link", "os.remove") or event == "open" and args[2] & 3
    if is_change and os.getpid() == pid and os.path.exists({folder!r} + "/backup.lock"):
        if next(seen) == {changes}:
            os.kill(pid, signal.SIGKILL)

sys.addaudithook(count)
program()
"""


def killed(life: Life, dice: random.Random) -> None:
    """Start a backup, and kill it before one of its file changes; a later step may resume it."""
    name, end_ts = f"killed-{life.nights}", life.clock.ago(5 * MINUTE)
    if life.gaps or life.locks or life.unfinished or name in life.here:
        return
    life.nights += 1
    life.store.close()
    options = ("--incremental", "--end-ts", end_ts, "--name", name, "--batch-size", 1)
    command = (
        *("backup", "--db", life.store.path),
        *("--region-map", "store", "--storage", life.repository, *options),
        *life.writing_with(life.crypter),
        *("--jobs", 1, "--progress", "none"),
    )
    folder, changes = life.repository / name, dice.randint(1, MOST_CHANGES)
    script = _DYING.format(folder=str(folder), changes=changes, ms=life.clock.ms)
    subprocess.run(
        list(map(str, (sys.executable, "-c", script, *command))),
        capture_output=True,  # The pipes close only when the workers have ended too.
        check=False,
    )
    life.clock.date_files(life.repository)
    is_there = (folder / "backupmeta").exists()
    life.say(f"{name} is killed before change {changes}{', and there' if is_there else ''}")
    answers = life.truth.answers(end_ts)
    if is_there:
        life.here[name] = Published(name, end_ts, life.clock.ago(0), answers, crypter=life.crypter)
    elif folder.exists():
        life.unfinished = Unfinished(options, answers, life.gaps, life.crypter, set(life.here))
