"""Run the commands that are measured on the production-shaped store, and check their answers.

Opening is measured as a backup of one table's key range into noop://. That adds little work, and
its checksum proves that the WAL and the Raft log were applied.
"""

from __future__ import annotations

import contextlib
import json
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from msgspec import Struct

from bkctl.bench.measure import CommandFailedError, run_bkctl
from bkctl.bench.results import BKCTL, BenchmarkRun
from bkctl.errors import BkctlError
from tests.bench.production.results import BASELINE, OPENING
from tests.bench.production.shape import GeneratedFacts, PairTotals

_LEAST_PAUSE = 0.05
# Sampling takes at most this share of one core.
_LOAD = 0.05


class PeakSpace:
    """Samples the size of a directory until the `with` block ends; `peak` is the largest in bytes.

    Files that exist only between two samples, or have no name, are not seen.
    """

    def __init__(self, folder: Path) -> None:
        self._folder, self._is_done = folder, threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self.peak = 0

    def __enter__(self) -> PeakSpace:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._is_done.set()
        self._thread.join()
        self.sample()

    def sample(self) -> None:
        """Add up the files' blocks. Symbolic links do not count, and hard links count once."""
        blocks: dict[int, int] = {}
        folders = [str(self._folder)]
        while folders:
            # The command removes files and directories at any time.
            with contextlib.suppress(FileNotFoundError), os.scandir(folders.pop()) as entries:
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(entry.path)
                    elif entry.is_file(follow_symlinks=False):
                        with contextlib.suppress(FileNotFoundError):
                            blocks[entry.inode()] = entry.stat(follow_symlinks=False).st_blocks
        self.peak = max(self.peak, 512 * sum(blocks.values()))

    def _watch(self) -> None:
        pause = _LEAST_PAUSE
        while not self._is_done.wait(pause):
            start = time.thread_time()
            self.sample()
            pause = max(_LEAST_PAUSE, (time.thread_time() - start) / _LOAD)


class MeasuredCommand(Struct, frozen=True):
    """A bkctl command to benchmark, with the result that it must report.

    - `answer`: extracts a value from the command's JSON output, which must equal `truth`.
    - `output`: its option for an output directory, if it needs one.
    - `program`: another bkctl executable to run, or None for this one.
    """

    name: str
    arguments: tuple[object, ...]
    answer: Callable[[Any], object]
    truth: object
    output: str | None = None
    program: Path | None = None

    @property
    def tool(self) -> str:
        """The name of the program in the results."""
        return BKCTL if self.program is None else BASELINE

    def __str__(self) -> str:
        return f"{self.name} by {self.tool}"

    def run(self, folder: Path) -> tuple[BenchmarkRun, int]:
        """Run the command in an empty directory; return (measurements, peak temporary bytes).

        Raise BkctlError if it fails, or does not report the expected result.
        """
        work = folder / "work"
        work.mkdir()
        arguments = [*self.arguments, "--progress", "none", "--work-dir", work]
        if self.output is not None:
            arguments += [self.output, folder / "out"]
        try:
            with PeakSpace(work) as space:
                measured = run_bkctl(arguments, folder, self.program, {"TMPDIR": str(work)})
            answer = self.answer(json.loads(measured.stdout))
        except CommandFailedError as e:
            raise BkctlError(f"the benchmark stopped because {self} failed: {e}") from None
        except (ValueError, LookupError, TypeError):
            raise BkctlError(
                f"the benchmark stopped because {self} printed no report; this is a bug in bkctl, "
                "so report it with this message"
            ) from None
        if answer != self.truth:
            raise BkctlError(
                f"the benchmark stopped because {self} gave a wrong answer: {answer}, where the "
                f"store has {self.truth}; this is a bug in bkctl, so report it with this message"
            )
        return BenchmarkRun.of(measured), space.peak


def production_steps(
    store: Path, facts: GeneratedFacts, jobs: int, baseline: Path | None
) -> list[MeasuredCommand]:
    """Return the commands to benchmark on a generated production-like store.

    `baseline` is another bkctl executable, if any, for which only opening the store is measured.
    """
    common = "--db", store, "--jobs", jobs
    backup = "backup", *common, "--region-map", "store", "--end-ts", facts.end_ts
    keys = "--start-key", f"t{facts.table_id}", "--end-key", f"t{facts.table_id + 1}"
    opening = *backup, *keys, "--storage", "noop://"
    export = "export", *common, "--at", facts.end_ts, "--filter", facts.table, "--format", "csv"
    programs = [None] if baseline is None else [None, baseline]
    return [
        *(
            MeasuredCommand(OPENING, opening, _content, facts.table_content, program=p)
            for p in programs
        ),
        MeasuredCommand("full backup", backup, _content, facts.content, "--storage"),
        MeasuredCommand(
            "export of one table", export, _rows, f"{facts.table_content.kvs} rows", "--to"
        ),
    ]


def _content(report: Any) -> PairTotals:
    return PairTotals(report["total_kvs"], report["total_bytes"], int(report["crc64xor"], 16))


def _rows(report: Any) -> str:
    return f"{report['rows']} rows"
