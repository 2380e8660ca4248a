"""Tests that every reader of backups acts on what is recorded against the keys that it reads."""

from __future__ import annotations

import json
import shutil
import time

import pytest

from bkctl.repository.backup_dir.report_confirmation import Confirmation
from bkctl.repository.catalog.checks import CheckRecords, FindingKind, OpenFinding
from bkctl.repository.catalog.listing import read_catalog
from bkctl.source.outcome import CLOCK_IS_BEHIND
from bkctl.storage.url import open_storage, parse_storage
from examples.tikv_store import TikvStore
from tests.support.br.log_writer import LogWriter
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.partial_backups import make_partial
from tests.support.stored_report import sealed

pytestmark = pytest.mark.usefixtures("one_process")
NOW = time.time()
WRONG = [b"m%02d" % number for number in range(12)]


def ago(days):
    return int((NOW - days * 86400) * 1000) << 18


def make(path, value, **ids):
    """Create a store in which the `WRONG` keys got `value` eight days ago."""
    with TikvStore(path, **ids) as store:
        store.set_regions([(2, b"", b"", 5)])
        for key, own, day in (b"a", b"1", 10), (b"z", b"1", 10), *((e, value, 8) for e in WRONG):
            store.must_prewrite_put(key, own, key, ago(day))
            store.must_commit(key, ago(day), ago(day) + 1)
    return path


def back_up(db, repo, name, days, *options):
    when = "--end-ts", ago(days), "--gc-safe-point", 1, "--name", name
    done = bkctl("backup", "--db", db, "--storage", repo, *when, "--jobs", 1, *options)
    assert done.code == 0, done.stderr


@pytest.fixture
def repo(tmp_path):
    """The backup `good`, and `wrong` with its dependents `next` and `merged`."""
    db, repo = make(tmp_path / "db", b"bad"), tmp_path / "repo"
    back_up(db, repo, "good", 9)
    back_up(db, repo, "wrong", 7)
    back_up(db, repo, "next", 6, "--incremental")
    assert bkctl("merge", "--storage", repo, "--name", "merged", "--jobs", 1).code == 0
    healthy = make(tmp_path / "healthy", b"right")
    assert bkctl("verify", "wrong", "--storage", repo, "--against", healthy).code == 5
    return repo


def test_a_wrong_backup_is_refused_however_it_is_reached(repo, tmp_path):
    out = tmp_path / "out"
    assert bkctl("copy", repo, tmp_path / "copy").code == 0
    for choice in (
        *((name, "--storage", repo) for name in ("wrong", "next", "merged", "latest")),
        ("--at", ago(6.5), "--storage", repo),
        ("--storage", repo / "wrong"),
        ("merged", "--storage", tmp_path / "copy"),
    ):
        for command in "restore", "export":
            done = bkctl(command, *choice, "--to", out, "--jobs", 1)
            assert (done.code, out.exists()) == (5, False), done.stderr
            assert "without a finding is good\nbkctl: To continue" in done.stderr
    assert bkctl("merge", "next", "--storage", repo, "--name", "again").code == 5
    window = "--start-ts", ago(8.5), "--end-ts", ago(5), "--storage", repo
    for command in "changes", "undo":
        done = bkctl(command, *window)
        assert (done.code, "without a finding is good" in done.stderr) == (5, True), done.stderr
    done = bkctl("restore", "good", "--storage", repo, "--to", out, "--jobs", 1)
    assert (done.code, "warning" in done.stderr) == (0, False)


def change_report(backup, change):
    document = json.loads((backup / "report.json").read_text())
    (backup / "report.json").write_text(sealed(document | change(document)))


def restored(repo, name):
    """Return the exit code of a restore's dry run."""
    return bkctl("restore", name, "--storage", repo, "--to", repo.parent / "db2", "--dry-run").code


@pytest.mark.thorough
@pytest.mark.parametrize("option", ["--log", "--fill-from", "--schemas-from"])
def test_a_wrong_backup_is_refused_as_a_second_source(repo, tmp_path, option):
    out = tmp_path / "out"
    if option == "--log":
        writer = LogWriter(tmp_path / "log", ago(8))
        writer.put(b"new", b"v", ago(5.5), ago(5.5) + 1)
        command = "restore", "wrong", "--storage", repo, option, writer.finish(ago(5))
    elif option == "--fill-from":
        back_up(tmp_path / "healthy", tmp_path / "later", "whole", 5)
        make_partial(tmp_path / "later", "whole", tmp_path / "rescued" / "p", [(b"m", b"n")])
        source = "p", "--partial", "--storage", tmp_path / "rescued"
        command = "restore", *source, option, repo / "wrong"
    else:
        back_up(tmp_path / "healthy", tmp_path / "later", "whole", 5)
        with open_storage(parse_storage(str(repo))) as storage:
            subject = read_catalog(storage).chains.find("wrong").subject
            CheckRecords(storage).update(subject, [OpenFinding(FindingKind.STORE, "any key")])
        source = "--storage", tmp_path / "later", "--format", "csv"
        command = "export", *source, option, repo, "--schemas-backup", "wrong"
    done = bkctl(*command, "--to", out, "--jobs", 1)
    assert (done.code, out.exists()) == (5, False), done.stderr
    assert "found wrong data in backup wrong" in done.stderr


@pytest.mark.parametrize("removal", [("prune", "--keep-last", 1), ("delete", "next", "wrong")])
def test_a_merged_backup_keeps_the_finding_of_a_removed_source(repo, removal):
    assert bkctl(*removal, "--storage", repo).code == 0
    assert not (repo / "wrong").exists()
    assert restored(repo, "merged") == 5


def test_a_later_backups_doubt_survives_a_copy_and_a_deletion(tmp_path):
    back_up(db := make(tmp_path / "db", b"v"), repo := tmp_path / "repo", "full", 9)
    back_up(db, repo, "next", 7, "--incremental")
    doubting = Confirmation(doubts_bases=True).to_json_dict()
    change_report(repo / "next", lambda _: {"confirmation": doubting})
    assert bkctl("copy", repo, copy := tmp_path / "copy", "full").code == 0
    assert (restored(copy, "full"), (copy / "next").exists()) == (8, False)
    assert bkctl("copy", repo, copy).code == 0
    assert (restored(copy, "full"), restored(copy, "next")) == (8, 0)
    assert bkctl("delete", "next", "--storage", repo).code == 0
    assert restored(repo, "full") == 8


@pytest.mark.parametrize(
    "change",
    [
        lambda _: {"notes": [CLOCK_IS_BEHIND]},
        lambda old: {
            "complete_through": 0,
            "covered": [e | {"through": 0} for e in old["covered"]],
        },
    ],
    ids=["slow clock", "no recovery point"],
)
def test_a_backup_that_may_lack_writes_ends_with_8(tmp_path, change):
    back_up(make(tmp_path / "db", b"v"), repo := tmp_path / "repo", "full", 7)
    change_report(repo / "full", change)
    writer = LogWriter(tmp_path / "log", ago(8))
    for command in (
        ("restore", "--to", tmp_path / "out"),
        ("restore", "--to", tmp_path / "later", "--log", writer.finish(ago(5)), "--allow-gaps"),
        ("export", "--to", tmp_path / "rows", "--format", "csv", "--jobs", 1),
        ("get", "61"),
        ("scan",),
    ):
        done = bkctl(*command, "--storage", repo)
        assert done.code == 8, done.stderr


def test_keys_that_were_never_covered_change_the_exit_code(tmp_path):
    with TikvStore(db := tmp_path / "db") as store:
        store.set_regions([(2, b"", b"m", 5)])
        store.must_prewrite_put(b"a", b"1", b"a", ago(9))
        store.must_commit(b"a", ago(9), ago(9) + 1)
    back_up(db, repo := tmp_path / "repo", "half", 7, "--allow-gaps")
    for name, keys, codes in ("all", (), (8, 3)), ("covered", ("--end-key", "6C"), (0, 0)):
        done = bkctl("restore", "--storage", repo, *keys, "--to", tmp_path / name)
        assert (done.code, bkctl("scan", "--storage", repo, *keys).code) == codes
    rows = "--to", tmp_path / "rows", "--format", "csv", "--jobs", 1
    assert bkctl("export", "--storage", repo, "--allow-gaps", *rows).code == 8


def test_nothing_is_written_to_a_cluster(repo, tmp_path):
    (folder := tmp_path / "cluster").mkdir()
    with Cluster(folder, stores=1) as cluster:
        for options in (), ("--as-new",):
            done = bkctl("restore", "--storage", repo, "--pd", cluster.pd_address, *options)
            assert (done.code, cluster.contents()) == (5, {})


@pytest.mark.parametrize("command", ["restore", "export"])
def test_an_overruled_finding_is_named(repo, tmp_path, command):
    to = "--to", tmp_path / "out", "--jobs", 1, "--json"
    done = bkctl(command, "--storage", repo, *to, "--overrule", "findings")
    assert (done.code, [each["kind"] for each in done.document["overruled"]]) == (8, ["findings"])
    assert "overruled findings" in done.stderr


def test_only_the_keys_of_a_finding_count(repo, tmp_path):
    raw = "wrong", "--storage", repo, "--key-format", "raw"
    codes = [bkctl("get", key, *raw).code for key in ("a", "m00", "m050", "m11", "y", "z")]
    assert codes == [0, 8, 8, 8, 1, 0]
    done = bkctl("get", "m11", *raw, "--value-only")
    assert (done.code, done.stdout) == (8, "bad")
    assert bkctl("scan", *raw).code == 8
    assert bkctl("scan", *raw, "--start-key", "n").code == 0
    assert bkctl("restore", *raw, "--start-key", "n", "--to", tmp_path / "out").code == 0


def test_an_undecided_difference_ends_with_8_also_after_a_merge(tmp_path):
    back_up(db := make(tmp_path / "db", b"v"), repo := tmp_path / "repo", "full", 9)
    back_up(db, repo, "next", 7, "--incremental")
    with open_storage(parse_storage(str(repo))) as storage:
        subject = read_catalog(storage).chains.find("next").subject
        finding = OpenFinding(FindingKind.LOG, "the log differs", is_undecided=True)
        CheckRecords(storage).update(subject, [finding])
    assert bkctl("merge", "--storage", repo, "--name", "merged", "--jobs", 1).code == 8
    shutil.copytree(repo / "merged", tmp_path / "alone" / "merged")
    done = bkctl("restore", "--storage", tmp_path / "alone", "--to", tmp_path / "out", "--json")
    assert (done.code, "the log differs" in done.document["doubts"][0]) == (8, True)


def test_an_older_backup_in_place_of_a_corrupt_one_ends_with_8(tmp_path):
    back_up(db := make(tmp_path / "db", b"v"), repo := tmp_path / "repo", "old", 9)
    back_up(db, repo, "new", 7)
    (repo / "new" / "backupmeta").write_bytes(b"corrupt")
    for name, code in ("latest", 8), ("old", 0):
        assert bkctl("restore", name, "--storage", repo, "--to", tmp_path / name).code == code
        assert bkctl("get", "61", name, "--storage", repo).code == code
        assert bkctl("copy", repo, tmp_path / f"copy-{name}", name).code == code


def test_the_choice_of_a_cluster_is_told_first_and_is_no_warning(tmp_path):
    old, new = (make(tmp_path / f"db{each}", b"v", cluster_id=each) for each in (11, 22))
    back_up(old, repo := tmp_path / "repo", "a", 7)
    back_up(new, repo, "b", 5)
    (folder := tmp_path / "cluster").mkdir()
    with Cluster(folder, stores=1) as cluster:
        done = bkctl("restore", "--storage", repo, "--pd", cluster.pd_address)
    assert (done.code, done.stderr.count("of cluster 11")) == (0, 1)
    assert done.stderr.startswith("bkctl: using backup b of cluster 22")
