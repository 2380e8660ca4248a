"""Small batch sizes reach every process, and every use of a constant."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.small_batches.sizes import environment_with

MODULE = """\
SIZE: int = 1000
SMALL = 2
OTHER = 1000
TWICE = 2 * SIZE

def show(default=SIZE):
    print(SIZE, default, TWICE, SMALL, OTHER, flush=True)
"""
PROGRAM = """\
import multiprocessing
from batches import show

show()
for method in "fork", "spawn":
    child = multiprocessing.get_context(method).Process(target=show)
    child.start()
    child.join()
"""


def test_a_constant_is_lowered_in_forked_and_spawned_processes(tmp_path: Path) -> None:
    (tmp_path / "batches.py").write_text(MODULE)
    environment = environment_with({"batches.SIZE": 3, "batches.SMALL": 3})
    shown = subprocess.check_output([sys.executable, "-c", PROGRAM], cwd=tmp_path, env=environment)
    assert shown.decode().splitlines() == ["3 3 6 2 1000"] * 3
