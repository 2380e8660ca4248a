"""A subprocess that a library would block neither hangs nor outlives its parent."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
]

# The child has the other end of the output, so the output ends only when the child does.
HOLDING_THE_GIL = """
import ctypes, os, signal
from bkctl.process import processes

def hang(ready):
    processes.begin()
    library = ctypes.PyDLL(None)  # Its calls keep the GIL.
    signal.alarm(120)
    library.write(ready, b"x", 1)
    library.pause()

waiting, ready = os.pipe()
processes.start_shielded(hang, (ready,), "child")
print(os.read(waiting, 1).decode(), flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""

ALLOCATING = """
import ctypes, resource
from bkctl.process import processes

def allocate():
    processes.begin()
    # `new (std::nothrow)` returns NULL, unless the handler of failed allocations ends the process.
    ctypes.CDLL("libstdc++.so.6")._ZnwmRKSt9nothrow_t(ctypes.c_size_t(1 << 40), None)

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
resource.setrlimit(resource.RLIMIT_AS, (4 << 30, 4 << 30))
child = processes.start_shielded(allocate, (), "child")
child.join()
print(processes.describe_exit(child.exitcode))
"""


def output_of(script: str) -> str:
    words = sys.executable, "-c", script
    return subprocess.run(words, capture_output=True, text=True, timeout=60, check=False).stdout


def test_a_child_that_hangs_with_the_gil_ends_with_its_parent() -> None:
    assert output_of(HOLDING_THE_GIL) == "x\n"


def test_a_failed_cpp_allocation_ends_the_child_and_is_no_crash() -> None:
    ending = output_of(ALLOCATING)
    assert "not enough memory (ulimit -v is 4096 MiB)" in ending
    assert "is_crash=False" in ending
