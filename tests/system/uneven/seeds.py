"""Run a seed's trial in a new process, because batch sizes are fixed when bkctl is imported."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from tests.support.oracles import ROOT, bench_tool
from tests.support.small_batches.sizes import environment_with, sizes_of
from tests.system.uneven.plan import plan_of

# As in `bkctl.__main__`: libraries must start no threads, because the trial forks.
_NO_THREADS = {
    "OPENBLAS_NUM_THREADS": "1",
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
    "GRPC_ENABLE_FORK_SUPPORT": "0",
}


def failure_of(seed: int, folder: Path, shrink: str = "") -> str:
    """Play a seed in the empty `folder`, and return the traceback of its failure, if any.

    Only the constants that match the regular expression `shrink` can get small sizes.
    """
    sizes = sizes_of(seed) if plan_of(seed).has_small_batches else {}
    sizes = {name: size for name, size in sizes.items() if re.search(shrink, name)}
    arguments = [str(seed), folder, bench_tool("tikvgen"), bench_tool("sstsum")]
    done = subprocess.run(
        [sys.executable, "-m", "tests.system.uneven.trial", *arguments],
        cwd=ROOT,
        env=environment_with(sizes) | _NO_THREADS,
        capture_output=True,
        text=True,
    )
    return "" if done.returncode == 0 else done.stderr or f"exit code {done.returncode}"
