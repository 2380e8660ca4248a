"""Judge backups of simulated clusters after unsafe recoveries and healthy scale-ins.

    python -m tests.system.recovery 1-200
    python -m tests.system.recovery 17 --show --commands --keep /tmp/recovery

It prints each fault and needless refusal, and the count of each outcome. The exit code is 1 if
there is a fault.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections import Counter
from pathlib import Path

from bkctl.codec.memcomparable import decode
from tests.cluster.machine import Replica
from tests.support.inline_execution import inline
from tests.system.recovery.histories import History, play
from tests.system.recovery.trial import FAULT, NEEDLESS, results


def _seeds(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def _describe(replica: Replica) -> str:
    region = replica.region
    start, end = (decode(key).decode() if key else "" for key in (region.start, region.end))
    roles = {"voter": "", "learner": "L", "incoming": "I", "demoting": "D"}
    peers = " ".join(f"{peer.id}@{peer.store}{roles[peer.role]}" for peer in region.peers)
    head = f"Region {region.id} [{start},{end}) v{region.version} c{region.conf_ver} ({peers})"
    state = replica.state + (f" into {replica.merge[1].id}" if replica.merge else "")
    if not replica.is_there:
        return f"{head} {state}"
    log = f"log {replica.truncated[0]}..{replica.last} of term {replica.log[0]}"
    return f"{head} {state}, {log}, applied {replica.applied}"


def _show(history: History) -> None:
    print("; ".join(history.steps))
    for number, store in history.cluster.stores.items():
        print(f"store {number} ({'old' if number in history.cluster.gone else 'current'})")
        for each in sorted(store.replicas.values(), key=lambda r: (not r.is_there, r.region.start)):
            print(f"    {_describe(each)}")


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("seeds", type=_seeds, nargs="+", metavar="A-B")
    add("--show", action="store_true", help="print each store's Regions (peer@store), and results")
    add("--commands", action="store_true", help="also run bkctl backup on each set of disks")
    add("--keep", type=Path, help="keep the disks of --commands below this directory")
    arguments = parser.parse_args()
    counts: Counter[tuple[str, str, str]] = Counter()
    failed = set()
    for seed in (seed for seeds in arguments.seeds for seed in seeds):
        history = play(seed)
        if arguments.show:
            _show(history)
        with tempfile.TemporaryDirectory(prefix="recovery-") as work, inline():
            folder = (arguments.keep or Path(work)).absolute() / str(seed)
            for result in results(history, seed, folder, commands=arguments.commands):
                counts[history.kind, result.given, result.outcome] += 1
                if result.outcome == FAULT:
                    failed.add(seed)
                if arguments.show or result.outcome in (FAULT, NEEDLESS):
                    print(f"seed {seed} ({history.kind}), {result}", flush=True)
    for (kind, given, outcome), count in sorted(counts.items()):
        print(f"{count:6} {kind}, {given} disks: {outcome}")
    print(f"{len(failed)} seeds have faults: {sorted(failed)}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
