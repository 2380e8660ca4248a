"""Run bkctl and br in the same way, for the benchmarks that compare them on a real cluster."""

import os
import shutil
import signal
import sys
from contextlib import contextmanager, redirect_stdout

from bkctl.bench.measure import run_bkctl, run_measured

CHECKED, UNCONFIRMED, FLUSHING = "br --checksum", "bkctl --confirm none", "bkctl --flush"
_FLUSHES = r'tikv_engine_event_total(?={cf="default",db="kv",type="flush"})'


def is_br(tool):
    return tool in ("br", CHECKED)


def run_tool(tool, cluster, words, program=None, variables=None):
    """Run a tool, whose name ends with its options, or else `program` in place of bkctl."""
    words, home = [*words, "--pd", cluster.pd], cluster.home
    if is_br(tool):
        words += [f"--checksum={str(tool == CHECKED).lower()}", "--log-file", home / "br.log"]
        return run_measured("br", [cluster.release.program("br"), *words], home)
    options = [] if program else tool.split()[1:]
    variables = {"XDG_STATE_HOME": str(home), **(variables or {})}
    return run_bkctl([*words, *options], home, program, variables)


def in_turn(number, *tools):
    return tools[::-1] if number % 2 else tools


def copy_repository(source, target):
    """Copy a repository by hard links, so that another backup can have the same base."""
    shutil.copytree(source, target, copy_function=os.link)


def describe_wal(cluster):
    sizes = (sum(e.stat().st_size for e in store.glob("db/*.log")) for store in cluster.stores)
    megabytes = ", ".join(str(each // 10**6) for each in sizes)
    return f"{megabytes} MB of WAL, {cluster.tikv_metric(_FLUSHES):.0f} flushes so far"


@contextmanager
def ending_with(print_table):
    """Send the block's output to stderr. Print the table even if the block fails or is ended."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with redirect_stdout(sys.stderr):
            yield
    finally:
        print_table()
