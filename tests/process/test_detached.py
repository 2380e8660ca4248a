"""A detached step is completed although the command is killed."""

import os
import signal
import subprocess
import sys
from functools import partial

import pytest

from bkctl.errors import UsageError, WorkerDiedError
from bkctl.process.workers.detached import call_detached
from bkctl.storage.url import parse_storage


def test_the_step_outlives_the_callers_process_group(tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    step = f"partial(kill_the_caller_and_write, {str(pipe)!r})"
    script = f"""
from functools import partial
from bkctl.process.workers.detached import call_detached
from tests.support.process.detached_steps import kill_the_caller_and_write
call_detached('a test', {step})
"""
    done = subprocess.run([sys.executable, "-c", script], start_new_session=True)
    assert done.returncode == -signal.SIGKILL
    assert pipe.read_text() == "done"


def test_errors_reach_the_caller():
    with pytest.raises(UsageError, match="is empty"):
        call_detached("a test", partial(parse_storage, ""))
    with pytest.raises(WorkerDiedError, match="a test"):
        call_detached("a test", partial(os._exit, 1))
