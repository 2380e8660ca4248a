"""Test the exit code of reads from stores that cannot show that their data is complete."""

import pytest

from bkctl.tidb.tablecodec import table_prefix
from tests.support.backup_schedule import at
from tests.support.console import bkctl
from tests.support.crashed_stores import Log, made, region, write

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.mark.parametrize(("voters", "code"), [((1,), 0), ((1, 2, 3), 7)])
def test_one_replica_without_a_region_map_is_a_minority(tmp_path, voters, code):
    store = made(tmp_path / "store", Log([write(b"key", 1, b"value")], 1, region(stores=voters)))
    storage = "--storage", tmp_path / "repo"
    done = bkctl("backup", "--db", store, "--region-map", "none", *storage)
    assert (done.code, done.stderr.count("warning")) == (code, bool(code)), done.stderr
    assert bkctl("scan", *storage).code == code


@pytest.mark.parametrize(
    ("start", "minute", "options", "code"),
    [
        (table_prefix(100), 2, (), 2),
        (table_prefix(100), 2, ("--skip-damaged",), 8),
        (table_prefix(100), 2, ("--gc-safe-point", at(1)), 0),
        (table_prefix(100), 25, (), 0),
        (b"", 2, (), 0),
    ],
)
def test_an_old_end_needs_the_region_of_the_safe_point(tmp_path, start, minute, options, code):
    key = table_prefix(100) + b"_r" + bytes(8)
    log = Log([write(key, 1, b"old"), write(key, 30, b"new")], 2, region(start=start, stores=[1]))
    source = "--db", made(tmp_path / "store", log), "--start-key", key.hex()
    done = bkctl("backup", *source, "--end-ts", at(minute), *options, "--storage", "noop://")
    assert (done.code, "is on other stores" in done.stderr) == (code, code == 2), done.stderr
