"""Which encrypted backups commands accept with the key, and what they can do without it."""

from __future__ import annotations

import copy
import os
import random
import shutil

import pytest

from bkctl.codec.encryption.cipher import Cipher
from bkctl.repository.catalog import cache
from bkctl.repository.catalog.checks import CheckRecords
from bkctl.repository.catalog.entries import summarize
from bkctl.storage.local import LocalStorage
from tests.support.console import bkctl
from tests.support.system.encrypted_site import KEY, EncryptedSite

pytestmark = pytest.mark.usefixtures("one_process")
OTHER_KEY = *KEY[:3], "22" * 16
PLAINTEXT = "--crypter.method", "plaintext"
FILTER = "--filter", "test.a"


@pytest.fixture(scope="module")
def upgraded(tmp_path_factory):
    """Two series, each with a chain that began in the earlier format."""
    site = EncryptedSite(tmp_path_factory.mktemp("upgraded"))
    site.earlier_format("a-older", 35, *FILTER)
    site.earlier_format("old", 30)
    site.earlier_format("a-old", 29, *FILTER)
    assert site.backup("incr", 20, "--incremental", *KEY).document["base"] == "old"
    assert site.backup("a-incr", 19, "--incremental", *FILTER, *KEY).document["base"] == "a-old"
    site.backup("mon", 9, *KEY)
    site.backup("tue", 8, *KEY)
    site.backup("a-new", 7, *FILTER, *KEY)
    return site


@pytest.fixture(params=["small", "cached"])
def site(upgraded, tmp_path, request, monkeypatch):
    if request.param == "cached":
        monkeypatch.setattr(cache, "_MIN_METADATA_BYTES", 0)
    own = copy.copy(upgraded)
    own.repo = shutil.copytree(upgraded.repo, tmp_path / "repo")
    return own


def test_a_result_says_which_adopted_backup_it_rests_on(site):
    for name, expected in ("old", ["old"]), ("incr", ["old"]), ("tue", None):
        for done in site.scan(name), site.run("verify", name, "--json", *KEY):
            assert (done.code, done.document.get("unauthenticated")) == (0, expected)
    done = site.restore("incr")
    assert (done.code, "warning" in done.stderr) == (0, False)
    assert "not authenticated: data of backup old" in done.stdout


def test_a_merge_inherits_that_its_source_had_no_hmac(site):
    site.backup("incr2", 15, "--start-ts", site.ts(20), *KEY)
    assert site.run("merge", "incr", "--name", "merged", *KEY).code == 0
    assert site.run("delete", "incr", "old").code == 0
    done = site.scan("incr2")
    assert (done.code, done.document["unauthenticated"]) == (0, ["merged"])


@pytest.mark.thorough
def test_a_planted_backup_is_neither_latest_nor_a_base_and_is_refused_by_name(site):
    site.plant("planted", 2)
    done = site.restore("--json")
    assert (done.code, done.document["backups"]) == (8, ["tue"])
    assert "planted may be newer, but was skipped: backup planted has no HMAC" in done.stderr
    own_url = bkctl("scan", "--storage", site.repo / "planted", *KEY)
    for done in site.scan("planted"), site.restore("planted"), own_url:
        assert (done.code, done.stdout) == (5, "")
    done = site.run("verify", "planted", *KEY)
    assert (done.code, "neither encrypted nor adopted" in done.stdout) == (5, True)
    assert site.run("verify", "planted", "--adopt", *KEY).code == 5
    assert site.restore("planted", "--overrule", "findings").code == 8
    assert site.run("scan", "planted", "--limit", 1).code == 0
    assert "tue" not in site.pruned("--keep-last", 1, *KEY)
    assert site.backup("wed", 1, "--incremental", *KEY).document["base"] == "tue"
    assert (site.scan().code, site.scan("planted").code) == (0, 5)


def test_an_adopted_backup_cannot_be_changed(site):
    with (site.repo / "old/report.json").open("a") as report:
        report.write("\n")
    assert (site.scan("old").code, site.scan("incr").code, site.scan("tue").code) == (5, 5, 0)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("file", "at"), [("backupmeta", 0), ("backupmeta", 40), ("backupmeta.report", 40)]
)
def test_latest_passes_over_a_forged_backup_whatever_time_it_claims(site, file, at):
    site.alter("tue", file, at)
    for public in "report.json", "backup.lock":
        shutil.copy(site.repo / "incr" / public, site.repo / "tue")
    done = site.restore("--json")
    assert (done.code, done.document["backups"]) == (8, ["mon"])
    assert site.scan("tue").code == 5
    assert site.backup("wed", 1, "--incremental", *KEY).document["base"] != "tue"


def test_only_the_recorded_base_is_accepted(site):
    site.backup("wed", 5, "--incremental", *KEY)
    site.backup("twin", 8, *KEY)
    (site.repo / "tue").rename(site.repo / "moved")
    assert site.scan("wed").code == 0
    shutil.rmtree(site.repo / "moved")
    (site.repo / "twin").rename(site.repo / "tue")
    assert site.scan("wed").code == 5


def test_a_plaintext_backup_is_no_base_with_a_key(site):
    site.backup("plain", 5, *PLAINTEXT)
    shutil.rmtree(site.repo / ".bkctl-cache", ignore_errors=True)
    for name in site.names() - {"plain"}:
        shutil.rmtree(site.repo / name)
    document = site.backup("next", 3, "--start-ts", site.ts(5), *KEY).document
    assert (document["start_ts"], document["base"]) == (0, "")


def test_a_renamed_backup_says_so_and_swapped_names_are_refused(site):
    (site.repo / "mon").rename(site.repo / "kept")
    done = site.scan("kept")
    (renamed,) = done.document["renamed"]
    assert (done.code, renamed["published_as"], renamed["end_ts"]) == (0, "mon", site.ts(9))
    (site.repo / "tue").rename(site.repo / "mon")
    (site.repo / "kept").rename(site.repo / "tue")
    own_url = bkctl("scan", "--storage", site.repo / "tue", *KEY)
    assert (site.scan("tue").code, site.restore("mon").code, own_url.code) == (5, 5, 5)
    done = site.restore("--json")
    assert (done.code, done.document["backups"]) == (0, ["mon"])


@pytest.mark.thorough
def test_the_schedule_needs_no_key(site, tmp_path):
    assert site.run("merge", "a-incr", "--name", "a-merged", *KEY).code == 0
    done = bkctl("copy", site.repo, tmp_path / "copy", "--warnings-only")
    assert (done.code, done.stderr) == (0, "")
    site.repo = tmp_path / "copy"
    assert site.scan("a-incr").code == 0
    for command in (
        ("list",),
        ("show", "a-incr"),
        ("show", "a-merged"),
        ("status", "--max-age", "10d"),
        ("verify", "--all"),
        ("pin", "mon"),
        ("tag", "a-new", "--add", "good"),
        ("delete", "incr"),
        ("prune", "--keep-last", 1),
    ):
        done = site.run(*command, "--warnings-only")
        assert (done.code, done.stderr) == (0, ""), command
    assert site.names() == {"mon", "tue", "a-new"}
    assert site.run("status", "--max-age", "10d").code == 0
    done = site.run("scan", "tue")
    assert (done.code, done.stdout, "--crypter.key" in done.stderr) == (2, "", True)


def test_a_new_key_adopts_no_planted_backup(site):
    site.plant("planted", 1)
    site.backup_with_lost_key("rotated", 2, *OTHER_KEY)
    assert site.run("scan", "planted", *OTHER_KEY).code == 5


def test_a_record_of_a_comparison_counts_only_if_the_key_has_sealed_it(tmp_path):
    public, keyed = LocalStorage(tmp_path), LocalStorage(tmp_path)
    keyed.meta_cipher = Cipher(KEY[1], bytes.fromhex(KEY[3]))
    CheckRecords(public).write("log-1-2", "kind", [1], is_sealed=True)
    assert CheckRecords(public).read("log-1-2", "kind", list[int], is_sealed=True) == [1]
    assert CheckRecords(keyed).read("log-1-2", "kind", list[int], is_sealed=True) is None
    CheckRecords(keyed).write("log-1-2", "kind", [2], is_sealed=True)
    assert CheckRecords(keyed).read("log-1-2", "kind", list[int], is_sealed=True) == [2]
    assert CheckRecords(public).read("log-1-2", "kind", list[int], is_sealed=True) is None


@pytest.mark.thorough
def test_backups_of_another_key_are_listed_and_pruned_but_not_built_on(site):
    rotated = site.backup_with_lost_key("rotated", 2, "--incremental", *OTHER_KEY)
    assert rotated.document["start_ts"] == 0
    assert site.run("show", "tue", *OTHER_KEY).code == 0
    done = site.run("verify", "--all", "--level", "deep", *OTHER_KEY)
    assert (done.code, "tue is encrypted with another key" in done.stdout + done.stderr) == (
        0,
        True,
    )
    assert "tue: only its hashes were checked" in done.stderr
    assert site.run("scan", "tue", *OTHER_KEY).code == 2
    assert {"mon", "tue"} <= site.pruned("--keep-last", 1, *OTHER_KEY)
    site.backup("a-rotated", 1, *FILTER, *OTHER_KEY)
    for scheduled in (("--all",), ("--level", "deep")):
        assert "only its hashes" not in site.run("verify", *scheduled, *OTHER_KEY).stderr


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(3))
def test_a_prune_without_the_key_deletes_nothing_that_one_with_the_key_keeps(tmp_path, seed):
    rng, site = random.Random(seed), EncryptedSite(tmp_path)
    scopes = (), FILTER, ("--filter", "test.b")
    for number, age in enumerate(sorted(rng.sample(range(1, 39), 12), reverse=True)):
        name = f"night{number}"
        options = (*rng.choice(scopes), *rng.choice([(), ("--incremental",), ("--incremental",)]))
        if number < 4:
            site.earlier_format(name, age, *options)
        elif rng.random() < 0.15:
            site.backup(name, age, *options, *PLAINTEXT)
        else:
            site.backup(name, age, *options, *KEY)
            if rng.random() < 0.3:
                assert site.run("merge", name, "--name", f"merged{number}", *KEY).code == 0
    removed = set()
    for _ in range(8):
        rule = rng.choice(["--keep-last", "--keep-daily", "--keep-weekly", "--keep-monthly"])
        policy = rule, rng.randint(1, 3)
        keyless = site.pruned(*policy)
        assert keyless <= site.pruned(*policy, *KEY), policy
        removed |= keyless
    assert removed
    assert site.run("prune", "--keep-last", 1).code == 0
    assert site.run("verify", "--all").code == 0


@pytest.mark.parametrize("key", [(), KEY])
def test_show_refers_to_the_manual_only_if_br_cannot_read_the_metadata(upgraded, key):
    assert "see docs/br.md" in upgraded.run("show", "old", *key).stdout
    (line,) = (e for e in upgraded.run("show", "tue", *key).stdout.splitlines() if "br rest" in e)
    assert "docs/br.md" not in line


@pytest.mark.thorough
def test_a_backup_of_another_key_displaces_none_that_the_key_of_prune_opens(site):
    site.backup_with_lost_key("foreign", 2, *OTHER_KEY)
    assert {"mon", "tue"} & site.pruned("--keep-last", 1, *KEY) == {"mon"}
    prune = "prune", "--keep-last", 1, "--dry-run", "--warnings-only"
    assert "another encryption key" in site.run(*prune, *KEY).stderr
    assert site.run(*prune, *OTHER_KEY).stderr == ""


@pytest.mark.thorough
def test_a_filtered_job_warns_once_of_a_new_key_and_its_earlier_series_is_archived(tmp_path):
    site, second = EncryptedSite(tmp_path), ("--filter", "test.b")

    def status_codes():
        return {site.run("status", "--max-age", "5d", *key).code for key in ((), OTHER_KEY)}

    site.backup("a1", 9, *FILTER, *KEY)
    site.backup("b1", 9, *second, *KEY)
    rotated = site.backup_with_lost_key("a2", 3, *FILTER, *OTHER_KEY)
    assert "the encryption key is not that of" in rotated.stderr
    assert status_codes() == {9}  # The second job may have stopped.
    assert site.backup("b2", 3, *second, *OTHER_KEY).stderr == ""
    assert status_codes() == {0}


def test_a_stopped_job_is_not_taken_for_a_rotation_of_its_key(tmp_path):
    site = EncryptedSite(tmp_path)
    site.backup("b1", 10, "--filter", "test.b", *OTHER_KEY)
    site.backup_with_lost_key("a1", 9, *FILTER, *KEY)
    site.backup_with_lost_key("b2", 3, "--filter", "test.b", *OTHER_KEY)
    assert site.run("delete", "b1").code == 0
    assert site.run("status", "--max-age", "5d").code == 9


@pytest.fixture
def large(monkeypatch):
    """Treat all metadata as large, and return the names of the backups that are read in full."""
    read, totals = set(), summarize.MetaTotals

    def recording(backup_dir):
        read.add(backup_dir.name)
        return totals(backup_dir)

    monkeypatch.setattr(cache, "_MIN_METADATA_BYTES", 0)
    monkeypatch.setattr(summarize, "_LARGE_REPORT", 0)
    monkeypatch.setattr(summarize, "MetaTotals", recording)
    return read


def test_a_listing_without_the_key_uses_the_cache(tmp_path, large):
    site = EncryptedSite(tmp_path)
    site.backup("mon", 9, *KEY)
    large.clear()
    assert (site.run("status").code, large) == (0, set())


def test_a_restore_reads_only_its_own_backups_of_the_earlier_format_in_full(tmp_path, large):
    site = EncryptedSite(tmp_path)
    site.earlier_format("older", 35)
    site.earlier_format("old", 30)
    site.backup("incr", 20, "--incremental", *KEY)
    large.clear()
    assert (site.restore().code, large) == (0, {"old", "incr"})
    report = site.repo / "old/report.json"
    before = report.stat()
    head, rest = report.read_bytes().split(b'\n  "lineages"')
    report.write_bytes(head + b'   "lineages"' + rest)
    os.utime(report, ns=(before.st_atime_ns, before.st_mtime_ns))
    done = site.restore()
    assert (done.code, "it has no HMAC" in done.stderr) == (5, True)


def test_a_backup_that_is_not_adopted_opens_in_a_repository_of_its_own(site):
    site.plant("planted", 2)
    own = site.repo.with_name("own")
    shutil.move(site.repo / "planted", own / "planted")
    assert bkctl("scan", "--storage", own, "--limit", 1, *KEY).code == 0
