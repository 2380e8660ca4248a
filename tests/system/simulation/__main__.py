"""Runs many random store simulations: `python -m tests.system.simulation
--nights 3000 --seed 1`.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections import Counter

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

from tests.support.inline_execution import inline
from tests.system.simulation.steps import KINDS, draw, live, shrink

NIGHTS = 12


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.simulation", description=__doc__)
    parser.add_argument("--nights", type=int, default=3000, help="how many in all")
    parser.add_argument(
        "--seed", type=int, default=1, help="the first life's; the next is one more"
    )
    parser.add_argument("--lives", type=int, default=0, help="how many lives at most")
    parser.add_argument("--keep-all", action="store_true", help="do not leave out steps")
    parser.add_argument("--known", action="append", default=[], help="kinds to pass over")
    parser.add_argument("--kind", choices=KINDS, help="the kind of all lives; default: both")
    options = parser.parse_args()
    seed, nights, wrong = options.seed, 0, Counter[str]()
    begun, used = time.monotonic(), time.process_time()
    with inline():
        while nights < options.nights and not 0 < options.lives <= seed - options.seed:
            plan = draw(seed, NIGHTS, KINDS.get(options.kind))
            end = live(plan, options.known)
            nights += end.nights
            if end.wrong is not None:
                wrong[end.wrong.kind] += 1
                print(f"seed {seed}: {end.wrong}", file=sys.stderr, flush=True)
                if not options.keep_all and wrong[end.wrong.kind] <= 3:
                    end = shrink(plan, end.wrong.kind, options.known)
                print(f"seed {seed}: {end.wrong}", *end.told, sep="\n    ", flush=True)
            print(f"{nights} nights", end="\r", file=sys.stderr, flush=True)
            seed += 1
    seconds, busy = time.monotonic() - begun, time.process_time() - used
    print(
        f"{nights} nights of {seed - options.seed} lives, {seconds:.0f} s ({busy:.0f} s of a core)"
    )
    for kind, count in wrong.most_common():
        print(f"{count:6} {kind}")
    return 1 if wrong else 0


if __name__ == "__main__":
    raise SystemExit(main())
