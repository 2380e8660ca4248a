"""Tests that a --filter pattern among several does not match nothing in silence."""

import pickle

import pytest

from bkctl.commands.options.selection.table_filter import table_filter
from bkctl.errors import UsageError
from tests.support.console import bkctl
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.mark.thorough
def test_each_command_names_the_unused_pattern(tmp_path):
    store, tidb = opened(tmp_path / "store")
    with store:
        store.set_regions([(2, b"", b"", 3)])
        table = tidb.create_table("test", "t")
        tidb.insert(table["id"], 1, b"x")
    db, storage = ("--db", tmp_path / "store"), ("--storage", tmp_path / "backups")
    for command in (
        ("backup", *db, *storage, "--jobs", 1),
        ("ranges", *db),
        ("restore", *storage, "--to", tmp_path / "db", "--jobs", 1),
        ("export", *storage, "--to", tmp_path / "rows", "--jobs", 1),
        ("changes", *db, "--start-ts", tidb.ts),
    ):
        rules = "test.*", "test.t", "tset.u", "!other.*"
        outcome = bkctl(*command, *(f"--filter={each}" for each in rules))
        assert outcome.code == 0, outcome.stderr
        assert outcome.stderr.count("no table is selected by tset.u;") == 1, command


def test_strict_filter_refuses_an_unused_pattern_and_reaches_workers():
    wanted = table_filter(["a.b", "a.c"], is_strict=True)
    wanted.check_used([("a", "B"), ("a", "c")])
    with pytest.raises(UsageError, match=r"selected by a\.c;"):
        wanted.check_used([("a", "b")])
    assert pickle.loads(pickle.dumps(wanted)).rules == wanted.rules
