"""Runs `bkctl export` in a subprocess, and kills it at a chosen file operation.

The link, rename and remove operations of the export and its workers are counted to find that point.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
from collections.abc import Sequence
from typing import Any

from bkctl.cli import app
from tests.export.exported import QUIET

_EVENTS = frozenset({"os.link", "os.rename", "os.remove"})


def export_until(
    moment: int, *args: object, signum: signal.Signals = signal.SIGKILL
) -> tuple[int, int]:
    """Run an export, and send it a signal at its file operation number `moment`.

    Return the exit code and the number of file operations.
    """
    context = multiprocessing.get_context("forkserver")
    count = context.Value("i", 0)
    command = ["bkctl", "export", "--jobs", "1", *map(str, args), *QUIET]
    process = context.Process(target=_run, args=(command, moment, int(signum), count))
    process.start()
    process.join()
    assert process.exitcode is not None
    return process.exitcode, count.value


def _run(command: Sequence[str], moment: int, signum: int, count: Any) -> None:
    run_id = os.getpid()

    def watch(event: str, args: tuple[Any, ...]) -> None:
        if event in _EVENTS:
            count.value += 1
            if count.value == moment:
                os.kill(run_id, signum)

    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.argv = list(command)
    sys.addaudithook(watch)
    app(prog_name="bkctl")
