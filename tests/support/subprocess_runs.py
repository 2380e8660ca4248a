"""Run bkctl in a child of the fork server, which saves the imports; see `tests.support.forked`."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
import tempfile
from multiprocessing import resource_tracker
from pathlib import Path


def beside(
    *args: object, script: str = "", env: dict[str, str] | None = None, seconds: float = 60
) -> subprocess.CompletedProcess[str]:
    """Run `bkctl`, or the Python code `script`, in a subprocess, and return the result.

    `env` replaces the entire environment. Raise TimeoutExpired after `seconds`.
    """
    words = ["bkctl", *map(str, args)]
    with tempfile.TemporaryDirectory() as folder:
        streams = [Path(folder, name) for name in ("stdout", "stderr")]
        # `forked.install` has replaced this context with the fork server's.
        process = multiprocessing.get_context("spawn").Process(
            target=_run, args=(words, script, env or dict(os.environ), os.getcwd(), streams)
        )
        process.start()
        process.join(seconds)
        if process.exitcode is None:
            process.kill()
            process.join()
            raise subprocess.TimeoutExpired(words, seconds)
        out, err = (stream.read_text() for stream in streams)
    return subprocess.CompletedProcess(words, process.exitcode, out, err)


def _run(
    words: list[str], script: str, env: dict[str, str], folder: str, streams: list[Path]
) -> None:
    for number, stream in enumerate(streams, 1):
        with stream.open("wb") as file:
            os.dup2(file.fileno(), number)
    # The resource tracker belongs to the test process, so bkctl must not stop it.
    resource_tracker._resource_tracker._fd = None  # type: ignore[attr-defined]
    os.environ.clear()
    os.environ.update(env)
    tempfile.tempdir = None  # the server may have cached its own TMPDIR
    os.chdir(folder)
    sys.argv = words
    exec(script or "from bkctl.__main__ import main\nmain()\n", {"__name__": "__main__"})
