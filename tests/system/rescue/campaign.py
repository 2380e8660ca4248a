"""Damage real stores at random, run the command that `bkctl doctor` prints, and judge the backup.

    python -m tests.system.rescue.campaign --seeds 1-1000 --log rounds.jsonl
    python -m tests.system.rescue.campaign --seed 17 --keep /tmp/round-17

Each round is one JSON line, and a summary follows on stderr. The exit code is 1 if any round broke
a guarantee. A seed selects the set from --sets, so give the same sets, or only the round's own, to
repeat a round.
"""

from __future__ import annotations

import os

# As in `bkctl.__main__`: libraries must start no threads, because this process forks.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
os.environ.setdefault("JE_ARROW_MALLOC_CONF", "background_thread:false")
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

import argparse
import contextlib
import gc
import shlex
import shutil
import sys
import tempfile
import traceback
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from random import Random

import msgspec

from bkctl.process.processes import can_fork
from tests.system.rescue import forks, truth
from tests.system.rescue.rounds import Round, Settings, damages_of, play
from tests.system.rescue.summary import summary

WEIGHTS = {"one": 2, "titan": 3, "tidb85": 3, "dead3": 3, "encrypted": 3, "restarted": 3}
IN_REPOSITORY = ("txn-three", "txn-titan", "txn-encrypted")
"""How often each set is chosen. Those that take longer are chosen less often.

Only `restarted` has SST files of the lock and raft column families.
"""

_MEMORY = Path("/dev/shm")


class Campaign:
    """Runs damage-and-rescue rounds in `work`; `cache` has the intact stores and their rows."""

    def __init__(self, work: Path, cache: Path, settings: Settings, keep: Path | None) -> None:
        self._work, self._cache, self._settings, self._keep = work, cache, settings, keep
        self._truths: dict[str, truth.Truth] = {}

    def prepare(self, name: str) -> None:
        """Load the expected rows of the data set `name`, computing them if they are not cached."""
        folder = self._cache / name
        if not (folder / "truth").exists():
            folder.mkdir(parents=True)
            if os.waitpid(forks.fork(partial(truth.prepare, name, folder)), 0)[1]:
                shutil.rmtree(folder)
                raise SystemExit(f"cannot compute the truth of the set {name}")
        self._truths[name] = truth.load(folder)

    def run(self, rounds: Sequence[Round], jobs: int) -> Iterator[Round]:
        """Play each round in a process of its own, and yield the results as they come."""
        waiting, free = list(reversed(rounds)), [self._work / f"job-{n}" for n in range(jobs)]
        running: dict[int, tuple[Round, Path]] = {}
        while waiting or running:
            while waiting and free:
                started = waiting.pop(), free.pop()
                running[forks.fork(partial(self._play, *started))] = started
            child, status, usage = os.wait4(-1, 0)
            result, job = running.pop(child)
            if status:
                result.violations["harness"] = f"the round ended with the wait status {status}"
                shutil.rmtree(job, ignore_errors=True)
            else:
                result = msgspec.json.decode((job / "result").read_bytes(), type=Round)
            result.cpu_seconds = round(usage.ru_utime + usage.ru_stime, 2)
            free.append(job)
            yield result

    def _play(self, result: Round, job: Path) -> None:
        job.mkdir(exist_ok=True)
        folder = self._keep or job / "round"
        folder.mkdir(parents=True, exist_ok=True)
        # Each job links to its own copy, so that a write to the source harms no other round.
        intact = (self._keep or job) / f"intact-{result.set}"
        if not intact.exists():
            shutil.copytree(self._cache / result.set / "stores", intact)
        known = self._truths[result.set]
        result.damages = damages_of(result.seed, result.set, intact, known)
        try:
            play(result, intact, known, folder, self._settings)
        except Exception:  # noqa: BLE001 - an unreadable backup is a finding
            result.violations["cannot-judge"] = traceback.format_exc()[-600:]
        if self._keep is None:
            shutil.rmtree(folder)
            if result.violations.keys() & {"source-changed", "cannot-judge"}:
                shutil.rmtree(intact)
        (job / "result").write_bytes(msgspec.json.encode(result))


def set_of(seed: int, names: Sequence[str]) -> str:
    names = sorted(names)
    return Random(seed).choices(names, [WEIGHTS.get(name, 3) for name in names])[0]


def _seeds(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def _absolute(text: str) -> Path:
    return Path(text).absolute()


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--seeds", "--seed", type=_seeds, nargs="+", required=True, metavar="A-B")
    add("--sets", nargs="+", choices=[*WEIGHTS, *IN_REPOSITORY], default=list(WEIGHTS))
    add("--jobs", type=int, default=2, help="the number of rounds to play at a time")
    add("--log", type=Path, help="append the rounds to this file instead of printing them")
    add("--keep", type=_absolute, help="play one round in this new directory, and keep its files")
    add("--cache", type=_absolute, help="keep the sets and their truth here for later campaigns")
    add("--ldb", action="store_true", help="also measure what ldb repair saves, where it runs")
    add("--topology", action="store_true", help="also rescue over SSH, and require equal results")
    add("--options", type=shlex.split, help="run bkctl backup with these, without the doctor")
    arguments = parser.parse_args()
    arguments.seeds = [seed for seeds in arguments.seeds for seed in seeds]
    if arguments.jobs < 1 or not arguments.seeds:
        parser.error("at least one job and one seed are needed")
    if arguments.keep and (len(arguments.seeds) != 1 or arguments.keep.exists()):
        parser.error("--keep needs a single seed and a directory that does not exist yet")
    if arguments.ldb and not shutil.which("ldb"):
        parser.error("--ldb needs the program ldb, which is in the package rocksdb-tools")
    return arguments


def main() -> int:
    arguments = _parse_arguments()
    rounds = [Round(seed, set_of(seed, arguments.sets)) for seed in arguments.seeds]
    forks.preload()
    assert can_fork(), "an imported library has started a thread"
    results = []
    with contextlib.ExitStack() as stack:
        base = _MEMORY if _MEMORY.is_dir() and shutil.disk_usage(_MEMORY).free > 1 << 31 else None
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rescue-", dir=base)))
        log = stack.enter_context(arguments.log.open("a")) if arguments.log else sys.stdout
        settings = Settings(arguments.options, arguments.ldb, arguments.topology)
        campaign = Campaign(work, arguments.cache or work, settings, arguments.keep)
        for name in sorted({each.set for each in rounds}):
            campaign.prepare(name)
        gc.freeze()
        for result in campaign.run(rounds, arguments.jobs):
            print(msgspec.json.encode(result).decode(), file=log, flush=True)
            results.append(result)
    print(*summary(results), sep="\n", file=sys.stderr)
    return int(any(each.violations for each in results))


if __name__ == "__main__":
    sys.exit(main())
