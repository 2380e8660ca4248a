"""Compare bkctl with br on one real store in a week of nights with GC, and print tables.

`BKCTL_CLUSTER_BIN` names the programs. Nothing else should run on the machine. Each result goes to
stderr as it comes. The parts are:

    csv     only write the tables' CSV files, which later runs in DIRECTORY use
    full    full backups, with and without their checks
    nights  incremental backups, which bkctl takes with --topology

A day updates and deletes scattered rows, and compacts a part of the Regions. br then takes its
backup, while GC is still at the previous one, so the store is as a twin that holds GC would be.
GC then passes the day's changes, the same Regions are compacted again, and bkctl takes its backup.
The first table has the medians and ranges of the nights with the same percentage.
"""

import argparse
import compileall
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path

from bkctl.bench.measure import CommandFailedError
from examples.benchmark.shopgen import COLUMNS, STATUSES
from tests.integration import benchmark_br
from tests.integration.benchmark_br import CHANGES, measure, print_table, update, write_tables
from tests.integration.benchmark_meter import install_on
from tests.integration.benchmark_stores import import_tables
from tests.integration.benchmark_tools import (
    CHECKED,
    UNCONFIRMED,
    copy_repository,
    describe_wal,
    ending_with,
)
from tests.integration.cluster import Cluster, Settings
from tests.integration.hosts import hosts_of
from tests.integration.maintenance import compact, pass_gc
from tests.integration.programs import Release
from tests.support.oracles import ROOT

OWN = Path(sys.executable).with_name("bkctl")
STARTED_AT = time.monotonic()


def say(text):
    print(f"[{time.monotonic() - STARTED_AT:.0f} s] {text}", flush=True)


def settings_for(orders):
    """Scale the levels with the data, so that a compaction rewrites only the Regions it names."""
    lines = "\ngc.ratio-threshold = 1.1\nrocksdb.rate-limiter-auto-tuned = false"
    for family in ("defaultcf", "writecf"):
        lines += f'\nrocksdb.{family}.max-bytes-for-level-base = "{orders // 64}KB"'
        lines += f'\nrocksdb.{family}.compaction-guard-min-output-file-size = "1KB"'
    return Settings(tikv=benchmark_br.SETTINGS.tikv + lines)


def splits(orders, regions):
    """Yield the statements that give the tables as many Regions at any size."""

    def bounds(count, rest=""):
        return ", ".join(f"({count * n // regions}{rest})" for n in range(regions))

    yield "SET tidb_wait_split_region_finish = OFF"
    for table, key, _, divisor in CHANGES:
        rest = "" if key == "id" else ", 0"
        yield f"SPLIT TABLE shop.{table} BY {bounds(orders // divisor, rest)}"
    yield f"SPLIT TABLE shop.orders INDEX `customer` BY {bounds(orders // 4)}"
    statuses = ", ".join(f"('{each}')" for each in sorted({*STATUSES}))
    yield f"SPLIT TABLE shop.orders INDEX `status` BY {statuses}"


def shop_regions(cluster):
    with cluster.sql() as sql:
        ids = {int(row[0]) for e in COLUMNS for row in sql.run(f"SHOW TABLE shop.{e} REGIONS")}
    regions = (each for each in cluster.ask_pd("regions")["regions"] if each["id"] in ids)
    return sorted(regions, key=lambda each: each["start_key"])


def keys_to_compact(cluster, first, percent):
    """Return the data keys around `percent` of the tables' Regions, from the percentile `first`."""
    if percent == 100:
        return b"", b""
    regions = shop_regions(cluster)
    start = len(regions) * first // 100
    own = regions[start : max(start + 1, len(regions) * (first + percent) // 100)]
    return tuple(b"z" + bytes.fromhex(e or "FF") for e in (own[0]["start_key"], own[-1]["end_key"]))


def sst_sizes(cluster):
    sizes = {}
    for path in cluster.stores[0].glob("db/*.sst"):
        with suppress(FileNotFoundError):
            sizes[path.name] = path.stat().st_size
    return sizes


def tso(cluster):
    with cluster.sql() as sql:
        return sql.tso()


def take_full_backups(cluster, home, rounds, checked_only):
    """Take the rounds of full backups, and keep the last one in `home` for the nights."""
    tools = ("bkctl", CHECKED) if checked_only else ()
    for number in range(rounds):
        folder = home if number == rounds - 1 else home / "earlier"
        benchmark_br.back_up(cluster, folder, number, "Full backup", "full", tools=tools)
        if folder != home:
            shutil.rmtree(folder)


def run_nights(cluster, folder, options):
    """Take the nights' backups. Return the errors, because one must not cost the other results."""
    errors = []

    def attempt(tool, words, program=None):
        try:
            measure(operation, tool, cluster, ("backup", *words), program=program)
        except CommandFailedError as e:
            errors.append(f"{operation}, {tool}: {e}")
            say(f"FAILED: {errors[-1]}")

    with hosts_of(cluster, from_source=True) as (hosts, topology):
        for night, percent in enumerate(options.nights, 1):
            operation = f"Night, {percent}% compacted"
            since, files = tso(cluster), sst_sizes(cluster)
            first = options.first_percent + (night - 1) * options.percent
            update(cluster, options.orders, first, options.percent, deletes=True)
            say(f"night {night}, {percent}% compacted: changed the rows")
            keys = keys_to_compact(cluster, sum(options.nights[: night - 1]) % 100, percent)
            if percent:
                compact(cluster, *keys, forces=False)
            target = "-s", folder / f"br-{night}", "--compression-level=1"
            attempt("br", ("full", *target, "--lastbackupts", since))
            pass_gc(cluster)
            if percent:
                compact(cluster, *keys)
            now, removed = sst_sizes(cluster), cluster.tikv_metric("tikv_gc_compaction_filtered")
            new = sum(now[each] for each in now.keys() - files.keys()) / sum(now.values())
            say(f"{new:.0%} of the SST bytes are new; GC has removed {removed:.0f} versions so far")
            say(f"{len(shop_regions(cluster))} Regions of the tables, {describe_wal(cluster)}")
            tools = {"bkctl": (OWN, folder / "bkctl")}
            if options.other and night in options.other_nights:
                tools["other bkctl"] = options.other.absolute(), folder / f"other-{night}"
                copy_repository(folder / "bkctl", folder / f"other-{night}")
            for tool, (program, storage) in tools.items():
                install_on(hosts, program, cluster.home)
                words = *topology, "--storage", storage, "--incremental", "--jobs", 2
                attempt(tool, words, program)
    return errors


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("directory", metavar="DIRECTORY", type=Path, help="its folder `week` is replaced")
    add("--orders", type=int, default=4_000_000, help="4 million give 2 GB")
    add("--regions", type=int, default=8, help="for the rows of each table")
    add("--first-percent", type=int, default=2, help="the rows updated before the full backups")
    add("--percent", type=int, default=1, help="the rows changed in a day; a tenth are deleted")
    what = "for each night, the percentage of the Regions that are compacted"
    add("--nights", nargs="+", type=int, default=(100, 20, 20, 20, 20, 20, 0), help=what)
    add("--rounds", type=int, default=1, help="of the full backups")
    add("--checked-only", action="store_true", help="take no full backups without a check")
    add("--other", type=Path, help="another bkctl, which continues a copy of the repository")
    add("--other-nights", nargs="+", type=int, default=(1,), help="its nights, from 1")
    add("--parts", nargs="+", choices=("csv", "full", "nights"), default=("full", "nights"))
    own = parser.parse_args()
    write_tables(directory := own.directory.resolve(), own.orders)
    compileall.compile_dir(ROOT / "bkctl", quiet=1)  # as an installed bkctl is
    if {*own.parts} == {"csv"}:
        return
    shutil.rmtree(home := directory / "week", ignore_errors=True)
    with ending_with(print_table), Cluster(home, Release(), settings_for(own.orders)) as cluster:
        cluster.start()
        say("started the cluster")
        import_tables(cluster, splits(own.orders, own.regions))
        say(f"imported the tables into {len(shop_regions(cluster))} Regions")
        update(cluster, own.orders, 0, own.first_percent)
        say(f"updated the rows. The stages' columns are:\n| {benchmark_br.STAGE_COLUMNS} |")
        if "full" in own.parts:
            take_full_backups(cluster, home, own.rounds, own.checked_only)
        else:
            words = "backup", *cluster.db_options, "--storage", home / "bkctl", "--jobs", 2
            measure("Full backup", UNCONFIRMED, cluster, words)
        errors = run_nights(cluster, home, own) if "nights" in own.parts else ()
        say("done")
    sys.exit("\n".join(errors) or None)


if __name__ == "__main__":
    main()
