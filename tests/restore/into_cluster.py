"""Runs restores into mock clusters, with randomly chosen faults at random times and places.

python -m tests.restore.into_cluster ROUNDS [SEED]      runs many rounds and reports failures
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from examples.make_store import END_TS, MID_TS, make_store, region_map_of
from tests.maintain.merge.chains import take_chain
from tests.support.console import Outcome, bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.data import StoreData
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.reading import Read, visible

ROWS = 200
_CHANGES = (
    Fault.SPLIT,
    Fault.MERGE,
    Fault.MOVE_LEADER,
    Fault.MOVE_PEER,
    Fault.LATE_SPLIT,
    Fault.LATE_MOVE,
    Fault.NO_LEADER,
    Fault.PD_MOVES,
    Fault.PD_IS_LATE,
)
_TROUBLES = (Fault.BUSY, Fault.TOO_MANY_FILES, Fault.FULL, Fault.CUT, Fault.LOST_ANSWER, Fault.SLOW)
_TIMEOUT = 170


@dataclass(frozen=True, slots=True)
class Archive:
    """A repository with a chain of two backups, and the expected key-value pairs of each."""

    repository: Path
    contents: tuple[dict[bytes, bytes], dict[bytes, bytes]]


def make_archive(folder: Path) -> Archive:
    """Back up a sample store twice; compute the expected data with the fake cluster's reader."""
    store = folder / "store"
    make_store(store, ROWS, 3)
    # One range over all: its files are cut where the cluster's regions are.
    region_map_of(store).unlink()
    take_chain(store, folder / "backups", (0, MID_TS, END_TS), sst_max_size=20_000)
    copy = folder / "copy"
    shutil.copytree(store, copy)
    data = StoreData(copy)
    try:
        first, last = (visible(data, b"", b"", Read(ts)) for ts in (MID_TS, END_TS))
    finally:
        data.close()
    return Archive(folder / "backups", (first, last))


def start_restore(
    archive: Archive, cluster: Cluster, folder: Path, *options: object
) -> subprocess.Popen[str]:
    """Start a restore in a subprocess, with its checkpoint in `folder`."""
    command = [sys.executable, "-m", "bkctl", *_asked(archive, cluster, *options)]
    return subprocess.Popen(
        list(map(str, command)),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=os.environ | _state(folder),
    )


def restore(archive: Archive, cluster: Cluster, folder: Path, *options: object) -> Outcome:
    """Run a restore in this process, with its checkpoint in `folder`."""
    return bkctl(*_asked(archive, cluster, *options), env=_state(folder))


def _asked(archive: Archive, cluster: Cluster, *options: object) -> list[object]:
    given: list[object] = ["restore", "--storage", archive.repository, "--pd", cluster.pd_address]
    return [*given, "--region-size", "4KiB", "--progress", "none", *options]


def _state(folder: Path) -> dict[str, str]:
    return {"XDG_STATE_HOME": str(folder / "state")}


def run_round(archive: Archive, seed: int, folder: Path) -> str:
    """Run one restore with random faults, and return a word that names the outcome.

    Assert that the result is exact, or a clear failure from which `--resume` recovers.
    """
    draw = random.Random(seed)
    keys = sorted(archive.contents[1])
    bounds = sorted(draw.sample(keys, draw.randint(0, 6)))
    stores = draw.randint(1, 5)
    with Cluster(
        folder, stores=stores, bounds=bounds, seed=seed, pds=draw.randint(1, 3)
    ) as cluster:
        for faults in (_CHANGES, _TROUBLES):
            for fault in draw.sample(faults, draw.randint(0, 4)):
                cluster.faults.often(draw.uniform(0, 0.05), fault)
        process = start_restore(archive, cluster, folder, "--verify", "--jobs", draw.randint(1, 6))
        stopped = draw.random() < 0.3
        if stopped:
            _strike(folder, process, draw)
        out, err = process.communicate(timeout=_TIMEOUT)
        told = f"seed {seed}, exit {process.returncode}: {out}{err}"
        assert "Traceback" not in err, told
        if process.returncode == 0:
            assert cluster.contents() == archive.contents[1], told
            assert cluster.is_normal, told
            return "restored"
        is_started = bool(_checkpoint(folder))
        # Before it listens to signals they end it without a word.
        is_mute = process.returncode == -9 or (process.returncode < 0 and not is_started)
        assert is_mute or process.returncode in ((1, 130, 143) if stopped else (1,)), told
        assert is_mute or err.strip(), told
        was_normal = cluster.is_normal
        cluster.faults.stop()
        assert was_normal or is_mute or "by itself" in err, told
        again = restore(archive, cluster, folder, "--verify", *(["--resume"] if is_started else []))
        assert again.code == 0, f"{told}\nthen {again.stdout}{again.stderr}"
        assert cluster.contents() == archive.contents[1], told
        assert cluster.is_normal, told
        return "resumed" if is_started else "begun anew"


def _strike(folder: Path, process: subprocess.Popen[str], draw: random.Random) -> None:
    """Send the restore a random signal after a random number of checkpoint updates."""
    wanted, seen = draw.randint(0, 4), {b""}
    end = time.monotonic() + _TIMEOUT
    while len(seen) <= wanted and process.poll() is None and time.monotonic() < end:
        seen.add(_checkpoint(folder))
        time.sleep(0.005)
    process.send_signal(draw.choice([signal.SIGINT, signal.SIGTERM, signal.SIGKILL]))


def _checkpoint(folder: Path) -> bytes:
    with suppress(FileNotFoundError):
        return b"".join(map(Path.read_bytes, (folder / "state").rglob("restore-*[0-9a-f]")))
    return b""


def main() -> None:
    """Run many rounds; the exit code is how many failed."""
    rounds, first = int(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else 0
    counts: dict[str, int] = {}
    with tempfile.TemporaryDirectory() as made:
        archive = make_archive(Path(made))
        for seed in range(first, first + rounds):
            with tempfile.TemporaryDirectory() as folder:
                try:
                    how = run_round(archive, seed, Path(folder))
                except AssertionError as e:
                    how = "FAILED"
                    print(e, flush=True)
                counts[how] = counts.get(how, 0) + 1
                print(seed, how, flush=True)
    print(counts)
    sys.exit(min(counts.get("FAILED", 0), 100))


if __name__ == "__main__":
    main()
