"""Tests the commands that `changes`, `undo` and `export` print when some keys are unreadable."""

import json
import re
from pathlib import Path

import pytest

from bkctl.commands.history.sources import HistorySources, open_history
from bkctl.history.sources.omissions import Omissions
from bkctl.mvcc.format.keys import versioned_key
from bkctl.user_data import unmarked
from bkctl.verdict.decision import Verdict
from bkctl.verdict.kinds import Flag
from examples.tikv_store import TikvStore
from tests.support.br.log_writer import LogWriter
from tests.support.console import bkctl
from tests.support.history.accidents import accident, follow
from tests.support.source.replicated_stores import KEYS, corrupt, make_stores
from tests.tidb.made import row_v2

pytestmark = pytest.mark.usefixtures("one_process")


def store_with_a_gap(folder):
    made = accident(folder / "store", has_gap=True)
    return made, ("--db", made.store), 3


def backups_with_a_gap(folder):
    made = accident(folder / "store", has_gap=True)
    return made, made.backups(folder / "repo", "--allow-gaps"), 2


def lost_file(name):
    def make(folder):
        made = accident(folder / "store")
        source = made.backups(folder / "repo")
        (file,) = (folder / "repo" / name).rglob("*4_5_*write.sst")
        file.unlink()
        return made, source, 5

    return make


def corrupt_rows(folder):
    made = accident(folder / "store", second_rows=b"\x80\x00\xff\xff")
    return made, ("--db", made.store), 1


SOURCES = [store_with_a_gap, backups_with_a_gap, lost_file("before"), lost_file("after")]


@pytest.mark.thorough
@pytest.mark.parametrize("make", [*SOURCES, corrupt_rows])
def test_the_readable_changes_are_listed_and_reverted(tmp_path, make):
    made, source, code = make(tmp_path)
    selection = *source, *made.times, "--gc-safe-point", 1
    refused = bkctl("changes", *selection, "--format", "jsonl")
    assert refused.code == code, refused.stderr
    listed = follow(refused)
    keys = [bytes.fromhex(json.loads(line)["key"]) for line in listed.stdout.splitlines()]
    assert (listed.code, keys) == (8, list(map(made.key, (1, 2, 3, 4)))), listed.stderr
    assert "missing or wrong in table shop.t: keys [" in listed.stderr

    refused = bkctl("undo", *selection)
    assert (refused.code, refused.stdout) == (code, "")
    undone = follow(refused, "--json")
    plan = undone.document
    written = re.findall(r"good (\d+)", "".join(each["sql"] for each in plan["statements"]))
    assert (undone.code, set(written)) == (8, {"1", "2", "3"})
    assert {name for each in plan["lost"] for name in each["tables"]} == {"shop.t"}
    # The inserted row may have come from an unreadable key.
    assert (plan["tables"][0]["delete"], len(plan["conflicts"])) == (0, 1)
    assert follow(refused, "--json", "--same-keys").document["tables"][0]["delete"] == 1
    assert "BEGIN" not in follow(refused, "--all-or-nothing").stdout
    assert follow(refused).stdout.isascii()


def test_an_undo_leaves_a_row_alone_if_the_log_has_lost_one_of_its_writes(tmp_path):
    made = accident(tmp_path / "store")
    source = *made.backups(tmp_path / "repo"), "--log", tmp_path / "log"
    log, txn = LogWriter(tmp_path / "log", made.start), made.end + 20
    log.put(made.key(11), row_v2({2: b"lost"}), made.end + 10, made.end + 11)
    log.flush()
    for handle in (1, 11):
        log.put(made.key(handle), row_v2({2: b"worse"}), txn, txn + 1)
    (file,) = log.finish(txn + 10).rglob("1-0.log")
    file.write_bytes(bytes(file.stat().st_size))
    refused = bkctl("undo", *source, "--txn", txn, "--overwrite")
    undone = follow(refused, "--json")
    assert (refused.code, undone.code) == (5, 8)
    (statement,) = undone.document["statements"]
    assert ("bad 1'" in statement["sql"], len(undone.document["conflicts"])) == (True, 1)
    assert undone.document["lost"][0]["start_key"] == made.key(11).hex().upper()


@pytest.mark.thorough
def test_the_options_change_nothing_for_a_whole_source(tmp_path):
    made = accident(tmp_path / "store")
    for source in (("--db", made.store), made.backups(tmp_path / "repo")):
        for command in ("changes", "undo"):
            plain = bkctl(command, *source, *made.times)
            lenient = bkctl(command, *source, *made.times, "--allow-gaps", "--skip-damaged")
            assert (lenient.code, lenient.stdout) == (0, plain.stdout)
            assert lenient.stderr == plain.stderr


@pytest.mark.parametrize("family", ["write", "default"])
def test_a_corrupt_block_of_a_store_costs_only_the_listed_keys(tmp_path, family):
    deletes = {("write", versioned_key(key, 40)): b"D\x1e" for key in KEYS}
    paths = make_stores(tmp_path, deletes, deletes, deletes)
    for path in paths:
        corrupt(path, family, KEYS[12])
    omissions = Omissions(Verdict([Flag.SKIP_DAMAGED]))
    sources = HistorySources(db=list(map(str, paths)), skip_damaged=True)
    with open_history(sources, 25, 100, None, omissions) as history:
        found = {each.key: each.before for each in history.changed(b"", b"")}
    readable = [key for key in KEYS if key not in omissions.keys]
    assert KEYS[12] not in readable
    assert len(readable) > len(KEYS) // 2
    assert all(found[key] == b"value of " + key for key in readable)


def test_an_undecided_lock_in_a_stopped_store_costs_only_its_key(tmp_path):
    with TikvStore(tmp_path / "store") as store:
        for key in (b"x", b"z"):
            store.must_prewrite_put(key, b"new", key, 20)
            store.must_commit(key, 20, 21)
        store.must_prewrite_put(b"y", b"undecided", b"elsewhere", 30)
        store.set_regions([(4, b"x", b"", 5)])
    omissions = Omissions(Verdict([Flag.SKIP_DAMAGED]))
    sources = HistorySources(db=[str(tmp_path / "store")], skip_damaged=True)
    with open_history(sources, 15, None, None, omissions) as history:
        assert [each.key for each in history.changed(b"x", b"")] == [b"x", b"z"]
    assert [key for key in (b"x", b"y", b"z") if key in omissions.keys] == [b"y"]


def test_what_gc_has_left_in_stores_is_listed_as_uncertain(tmp_path):
    made = accident(tmp_path / "store")
    refused = bkctl("changes", "--db", made.store, *made.times, "--gc-safe-point", made.end)
    listed = follow(refused)
    assert (refused.code, listed.code, "1 deleted" in listed.stdout) == (2, 8, True)


@pytest.mark.parametrize("make", [store_with_a_gap, backups_with_a_gap, lost_file("after")])
def test_the_readable_rows_are_exported(tmp_path, make):
    _, source, code = make(tmp_path)
    refused = bkctl("export", *source, "--filter", "shop.t", "--to", tmp_path / "out")
    assert refused.code == code, refused.stderr
    exported = follow(refused, "--json")
    assert (exported.code, exported.document["rows"]) == (8, 3), exported.stderr
    stored = [
        file.read_text() for file in Path(exported.document["to"][len("local://") :]).iterdir()
    ]
    assert stored == list(map(unmarked, stored))
