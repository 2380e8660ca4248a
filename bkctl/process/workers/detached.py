"""Runs a short step in a process that completes it even if the command is killed."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from collections.abc import Callable

from bkctl.errors import BkctlError, WorkerDiedError
from bkctl.process.host.surroundings import with_safe_path

_RUN = f"import sys; sys.path[:] = sys.argv[1:]; from {__name__} import serve; serve()"


def call_detached[R](what: str, function: Callable[[], R]) -> R:
    """Call a picklable function in a session of its own, and return its result.

    Raise its BkctlError, or WorkerDiedError if the process for `what` ends without an answer.
    """
    child = subprocess.Popen(
        with_safe_path([sys.executable, "-c", _RUN, *sys.path]),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
        env={**os.environ, "OPENBLAS_NUM_THREADS": "1"},
    )
    answer, _ = child.communicate(pickle.dumps(function))
    if child.returncode:
        raise WorkerDiedError(f"the process for {what} has failed", remedy="try again")
    result: R | BkctlError = pickle.loads(answer)
    if isinstance(result, BkctlError):
        raise result
    return result


def serve() -> None:
    """Answer `call_detached`, as the main function of its process."""
    function = pickle.load(sys.stdin.buffer)
    try:
        result = function()
    except BkctlError as e:
        result = e
    pickle.dump(result, sys.stdout.buffer)
