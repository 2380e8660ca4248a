"""Judge bkctl's commands on uneven data, with normal batch sizes (even seeds) or small ones (odd).

    python -m tests.system.uneven 1-200
    python -m tests.system.uneven 17 --keep /tmp/uneven --shrink 'store[.]scan'

Each seed prints one line. The exit code is 1 if any has failed.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from pathlib import Path

from tests.system.uneven.plan import plan_of
from tests.system.uneven.seeds import failure_of


def _seeds(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("seeds", type=_seeds, nargs="+", metavar="A-B")
    add("--keep", type=Path, help="keep each seed's store and outputs below this directory")
    add("--shrink", default="", metavar="REGEX", help="shrink only the constants that match")
    arguments = parser.parse_args()
    has_failed = False
    for seed in (seed for seeds in arguments.seeds for seed in seeds):
        before = sum(os.times()[:4])
        with tempfile.TemporaryDirectory(prefix="uneven-") as work:
            folder = (arguments.keep or Path(work)).absolute() / str(seed)
            folder.mkdir(parents=True)
            failure = failure_of(seed, folder, arguments.shrink)
        verdict = f"FAILED {failure.splitlines()[-1]}" if failure else "ok"
        seconds = sum(os.times()[:4]) - before
        print(f"{seed} ({plan_of(seed)}) {seconds:.1f} CPU s: {verdict}", flush=True)
        has_failed |= bool(failure)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
