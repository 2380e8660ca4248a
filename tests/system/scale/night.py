"""Measure the CPU time of an incremental backup of an unchanged production-shaped store.

    python -m tests.system.scale.night DIRECTORY ROWS EARLIER

EARLIER is the executable of a release that reads the logs. This release gets a simulated cluster,
which proves every replica. It reads the same store, and also one that has almost no WAL, as after
a flush. The stores are generated in DIRECTORY, and are used again by later runs.
"""

import os
import random
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
from msgspec.structs import replace

from bkctl.keys import ALL_KEYS
from bkctl.store.datadir.proof import Proof, RegionTarget

ROUNDS = 3


def generate(folder, rows):
    from bkctl.bench.run import END_TS
    from tests.bench.production.generate import make_production_store
    from tests.bench.production.shape import StoreShape
    from tests.bench.production.tables import make_regions

    shape = StoreShape.of(rows)
    make_production_store(shape, END_TS, folder / "busy")
    make_production_store(replace(shape, wal=StoreShape.of(0).wal), END_TS, folder / "flushed")
    regions = (each.meta for each in make_regions(shape, random.Random(0)))
    targets = tuple(
        RegionTarget(r.start_key, r.end_key, r.id, r.region_epoch.version, 0) for r in regions
    )
    proof = Proof(1, ALL_KEYS, targets)
    (folder / "proof").write_bytes(msgspec.msgpack.encode(proof))


def run_with_proof(path):
    """Run bkctl as if the store were running, and the cluster had confirmed its replicas.

    The file `path` has the `Proof` that the replicas are up to date, as MessagePack.
    """
    from bkctl.__main__ import program
    from bkctl.raft import replayed_store
    from bkctl.raft.raft_apply import replayer

    proof = msgspec.msgpack.decode(path.read_bytes(), type=Proof)
    replayed_store.RaftReplayer = lambda options, **others: replayer.RaftReplayer(
        replace(options, proof=proof), **others
    )
    program()


def night(program, store, storage, number):
    """Take the incremental backup `number`, and return the CPU seconds of all its processes."""
    from bkctl.bench.run import END_TS

    command = [*program, "backup", "--db", store, "--region-map", "store", "--storage", storage]
    command += ["--incremental", "--end-ts", END_TS + (number << 30), "--priority", "normal"]
    before = sum(os.times()[2:4])
    subprocess.run([*map(str, command), "--quiet"], check=True)
    return sum(os.times()[2:4]) - before


def main(folder, rows, earlier):
    if not (folder / "proof").exists():
        generate(folder, rows)
    proved = [sys.executable, "-m", __spec__.name, "--proof", folder / "proof"]
    ways = {
        "earlier": ([earlier], folder / "busy"),
        "proved": (proved, folder / "busy"),
        "proved and flushed": (proved, folder / "flushed"),
    }
    with tempfile.TemporaryDirectory(dir=folder) as storage:
        _, *rounds = (
            {name: night(*way, Path(storage, name), number) for name, way in ways.items()}
            for number in range(ROUNDS + 1)
        )
    for name in ways:
        print(f"{name}: {statistics.median(each[name] for each in rounds):.1f} CPU seconds")


if __name__ == "__main__":
    if sys.argv[1] == "--proof":
        del sys.argv[1]
        run_with_proof(Path(sys.argv.pop(1)))
    else:
        main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
