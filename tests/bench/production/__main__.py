"""Measure what it costs to open a store with a large MANIFEST, WAL and Raft log.

python -m tests.bench.production DIR --baseline /opt/bkctl-0.23.0/bin/bkctl
"""

from __future__ import annotations

import argparse
import json
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from bkctl import __version__
from bkctl.bench.eviction import evict
from bkctl.bench.results import BenchmarkRun
from bkctl.bench.run import describe_machine
from bkctl.bench.stores import END_TS
from tests.bench.production.generate import make_production_store
from tests.bench.production.results import ProductionFindings, StepResult
from tests.bench.production.shape import FULL_ROWS, StoreShape, description_of
from tests.bench.production.steps import production_steps


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("python -m tests.bench.production", description=__doc__)
    add = parser.add_argument
    add("store", type=Path, metavar="DIR", help="the store, which is generated unless it exists")
    add("--rows", type=int, default=1_000_000, help=f"scales a new store; {FULL_ROWS} is 15 GiB")
    add("--runs", type=int, default=3, help="how often to repeat each measurement")
    add("--jobs", type=int, default=2, help="the number of workers")
    add("--from-disk", action="store_true", help="evict the store from the page cache for each run")
    add("--baseline", type=Path, help="another bkctl, such as an earlier release, to compare with")
    add("--output", type=Path, help="a JSON file for the results")
    return parser


def _load(store: Path) -> None:
    """Read every file of the store into the page cache."""
    buffer = bytearray(1 << 20)
    for path in filter(Path.is_file, store.rglob("*")):
        with path.open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure the store, and print the results."""
    parser = _parser()
    options = parser.parse_args(arguments)
    store, version = options.store.absolute(), None
    started_at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    if options.baseline is not None:
        version = subprocess.check_output([options.baseline, "--version"], text=True).strip()
    if not store.exists():
        store.parent.mkdir(parents=True, exist_ok=True)
        make_production_store(StoreShape.of(options.rows), END_TS, store)
    if (facts := description_of(store)) is None:
        parser.error(f"{store} is not a completely generated store; name a new directory")
    steps = production_steps(store, facts, options.jobs, options.baseline)
    runs: list[list[tuple[BenchmarkRun, int]]] = [[] for _ in steps]
    for number in range(options.runs):
        # Every second round runs in reverse order, so that no step always follows the same one.
        for step, outcomes in list(zip(steps, runs, strict=True))[:: -1 if number % 2 else 1]:
            (evict if options.from_disk else _load)(store)
            with tempfile.TemporaryDirectory(dir=store.parent) as folder:
                outcomes.append(step.run(Path(folder)))
    results = []
    for step, outcomes in zip(steps, runs, strict=True):
        measured, temporary = zip(*outcomes, strict=True)
        results.append(StepResult(step.name, step.tool, max(temporary), runs=measured))
    findings = ProductionFindings(
        bkctl=__version__,
        started_at=started_at,
        machine=describe_machine(),
        from_disk=options.from_disk,
        baseline=version,
        jobs=options.jobs,
        shape=facts.shape,
        unflushed=facts.unflushed,
        steps=tuple(results),
    )
    print(findings.markdown(), end="")
    if options.output is not None:
        options.output.write_text(json.dumps(findings.to_json_dict()) + "\n")


if __name__ == "__main__":
    main()
