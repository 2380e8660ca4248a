"""Runs the episodes of a TiDB checkout in batches, and prints the verdicts of each stage.

Every second batch runs outside UTC. A finished batch in WORK is not run again. Instead of a
checkout, a .sql file can have the episodes, each after a line `-- episode NAME`, with its later
changes after a line `-- accident`.
"""

import argparse
import json
import shutil
import sys
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from tests.corpus.batch import FAULTS, Batch
from tests.corpus.harvest import read_episodes
from tests.corpus.unistore import unistore
from tests.integration.cluster import Cluster, Settings
from tests.integration.programs import Release

ZONES = "+08:00", "+00:00", "America/New_York", "+00:00"
METHODS = "ingestion", "ingestion", "transactions", "transactions"
STAGES = "export:csv", "export:parquet", "load", "undo:own", "undo:update", "undo:delete"
TIDB = "split-table = false\nexperimental.allow-expression-index = true"


def run_batch(work, episodes, zone, method):
    """Run some episodes on new servers, and restore them too if there is a `method`."""
    shutil.rmtree(work, ignore_errors=True)
    servers, release = work / "servers", Release()
    with (
        unistore(release, servers / "source", TIDB) as source,
        unistore(release, servers / "target", TIDB) as target,
    ):
        batch = Batch(work, episodes, zone, source, target, servers / "source" / "data")
        batch.run_stages("replay", "backup", *STAGES)
    if method:
        with Cluster(servers / "cluster", release, Settings(tidb=TIDB)) as cluster:
            cluster.start()
            batch.target, batch.pd = cluster.tidb, cluster.pd
            batch.run_stages(f"restore:{method}")
    shutil.rmtree(servers)
    (work / "finished").touch()


def summarize(work):
    """Print a table of the verdicts, and return the number of faults."""
    counts = defaultdict(Counter)
    for finished in sorted(work.glob("*/finished")):
        with finished.with_name("verdicts.jsonl").open() as lines:
            for each in map(json.loads, lines):
                counts[each["stage"]][each["verdict"]] += 1
                if each["verdict"] in FAULTS:
                    print(*each.values())
    for stage, own in counts.items():
        print(f"{stage:22}{own['exact'] / own.total():8.2%} exact  {dict(own.most_common())}")
    return sum(own[each] for own in counts.values() for each in FAULTS)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("work", type=Path)
    parser.add_argument("--share", type=float, default=1.0, help="of the episodes, varied first")
    parser.add_argument("--restores", type=int, default=500, help="episodes to restore too")
    parser.add_argument("--batch", type=int, default=125, help="episodes on one set of servers")
    parser.add_argument("--only", type=int, nargs="+", help="numbers of episodes")
    parser.add_argument("--jobs", type=int, default=2, help="batches at a time")
    options = parser.parse_args()
    episodes = list(enumerate(read_episodes(options.checkout)))
    episodes = episodes[: round(options.share * len(episodes))]
    episodes = [each for each in episodes if not options.only or each[0] in options.only]
    if not episodes:
        parser.error(f"{options.checkout} has none of TiDB's SQL tests")
    with ProcessPoolExecutor(options.jobs) as pool:
        started = []
        for number, first in enumerate(range(0, len(episodes), options.batch)):
            work = options.work.absolute() / f"{first:04}"
            some = {f"e_{n:04}": each for n, each in episodes[first : first + options.batch]}
            method = METHODS[number % 4] if first < options.restores else ""
            if not (work / "finished").exists():
                started.append(pool.submit(run_batch, work, some, ZONES[number % 4], method))
        for each in started:
            each.result()
    print(f"{len(episodes):,} episodes")
    return bool(summarize(options.work))


if __name__ == "__main__":
    sys.exit(main())
