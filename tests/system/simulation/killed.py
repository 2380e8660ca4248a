"""Runs a backup that is killed, which needs a separate process and about a second."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from contextlib import suppress
from datetime import datetime, timezone
from pathlib import Path

from tests.system.simulation.clock import MINUTE
from tests.system.simulation.life import Life
from tests.system.simulation.site import Published, Unfinished


def _at(ms: int) -> dict[str, str]:
    """Return the environment that starts a process's clock at `ms`, if libfaketime is installed.

    The `faketime` command is not used, because it would receive the signal instead of bkctl.
    """
    library = next(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"), None)
    now = datetime.fromtimestamp(ms / 1000, timezone.utc)
    return {
        "LD_PRELOAD": str(library or ""),
        "FAKETIME": f"@{now:%Y-%m-%d %H:%M:%S}",
        "DONT_FAKE_MONOTONIC": "1",
        "TZ": "UTC",
    }


def killed(life: Life, dice: random.Random) -> None:
    """Start a backup, and kill it once it has written some files; a later step may resume it."""
    name, end_ts = f"killed-{life.nights}", life.clock.ago(5 * MINUTE)
    if life.gaps or life.locks or life.unfinished or name in life.here:
        return
    life.nights += 1
    life.store.close()
    options = ("--incremental", "--end-ts", end_ts, "--name", name, "--batch-size", 1)
    command = (
        *(sys.executable, "-m", "bkctl", "backup", "--db", life.store.path),
        *("--region-map", "store", "--storage", life.repository, *options, *life.crypter),
        *("--jobs", 1, "--progress", "none"),
    )
    folder, enough = life.repository / name, dice.randint(1, 6)
    process = subprocess.Popen(
        list(map(str, command)),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env=os.environ | _at(life.clock.ms),
    )
    # A backup can be resumed only once backup.lock has been renamed from its temporary name.
    while process.poll() is None and not (
        (folder / "backup.lock").exists() and sum(1 for _ in folder.rglob("*")) >= enough
    ):
        with suppress(subprocess.TimeoutExpired):
            process.wait(0.005)
    process.kill()
    process.wait()
    life.clock.date_files(life.repository)
    is_there = (folder / "backupmeta").exists()
    life.say(f"{name} is killed behind {enough} files{', and there' if is_there else ''}")
    answers = life.truth.answers(end_ts)
    if is_there:
        life.here[name] = Published(name, end_ts, life.clock.ago(0), answers, crypter=life.crypter)
    elif folder.exists():
        life.unfinished = Unfinished(options, answers, life.gaps, life.crypter, set(life.here))
