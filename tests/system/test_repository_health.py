"""What one command finds in a repository, and what the next one does about it."""

from __future__ import annotations

import copy
import errno
import fcntl
import json
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import time_machine

from bkctl.codec.proto import backup_pb2
from bkctl.codec.tso import compose
from bkctl.storage import local
from bkctl.storage.base import ChangedError
from bkctl.verify.verifier import Verifier
from tests.support.backup_schedule import chain_shows, store_shows
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import row_key
from tests.support.console import bkctl
from tests.support.oracles import require_shared
from tests.support.real_stores import real_backups
from tests.support.system.cron import fill_disk
from tests.support.system.repositories import KEY, backed_up, site

__all__ = ["backed_up", "site"]


pytestmark = pytest.mark.usefixtures("one_process")


def test_verify_reads_the_bases_of_latest_and_says_when_it_does_not(site):
    site.flip("full")
    done = site.run("verify", "incr")
    assert (done.code, "were not read (full)" in done.stdout) == (0, True)
    for name in (), ("latest",):
        done = site.run("verify", *name, "--json")
        assert (done.code, done.document["name"], done.document["status"]) == (5, "incr", "damaged")
        assert [each["name"] for each in done.document["bases"]] == ["full"]
    assert "full is corrupt" in site.run("verify", "incr", "--warnings-only").stderr


@pytest.mark.thorough
@pytest.mark.parametrize("finder", ["verify", "restore", "copy", "merge"])
@pytest.mark.parametrize(("corrupt", "base"), [("full", ""), ("incr", "full")])
def test_the_next_backup_avoids_a_base_that_any_command_found_corrupt(
    site, tmp_path, finder, corrupt, base
):
    site.flip(corrupt)
    if finder == "copy":
        done = bkctl("copy", site.repo, tmp_path / "copy")
    else:
        done = site.run(finder, *(("--to", tmp_path / "out") if finder == "restore" else ()))
    assert (done.code, site.run("status").code) == (5, 5)
    done = site.backup("next", 3, "--incremental")
    assert (done.document.get("base", ""), f"{corrupt} is corrupt" in done.stderr) == (base, True)
    assert chain_shows(site.repo) == store_shows(site.db, site.ts(3))
    assert site.backup("later", 2, "--incremental").stderr == ""
    done = site.run("status", "--warnings-only")
    assert (done.code, done.stdout + done.stderr) == (0, "")


@pytest.mark.thorough
@pytest.mark.parametrize("pattern", ["*.sst", "backupmeta", "report.json", "*"])
@pytest.mark.parametrize("is_explicit", [False, True])
def test_a_base_with_lost_files_starts_a_new_chain(site, pattern, is_explicit):
    for path in (site.repo / "full").glob(pattern):
        path.unlink() if "*" in pattern else path.write_bytes(b"\xff" * 50)
    done = site.backup("next", 3, f"--start-ts={site.ts(4)}" if is_explicit else "--incremental")
    assert (done.document["start_ts"], "starts a new chain" in done.stderr) == (0, True)
    assert chain_shows(site.repo) == store_shows(site.db, site.ts(3))


def test_only_a_check_that_reads_the_file_clears_a_finding(site):
    site.flip("full")
    assert site.run("verify", "--level", "deep").code == 5
    assert (site.run("verify", "--level", "size").code, site.run("status").code) == (0, 5)
    site.flip("full")
    for part in "1/2", "2/2":
        assert site.run("verify", "--subset", part).code == 0
    assert site.run("status").code == 0
    assert site.backup("next", 3, "--incremental").document["base"] == "incr"


def test_a_wrong_key_is_no_finding_but_fails_status(site):
    site.backup("secret", 3, *KEY, "11" * 16)
    assert site.run("verify", "--level", "deep", *KEY, "22" * 16).code == 2
    assert {each.suffix for each in (site.repo / ".bkctl-checks").iterdir()} == {".adopted"}
    done = site.run("status", "--json", *KEY, "22" * 16)
    assert (done.code, done.document["status"]) == (5, "wrong_key")
    done = site.run("status", "--warnings-only")
    assert (done.code, done.stderr) == (0, "")


@pytest.mark.parametrize("finder", ["verify", "restore", "copy", "merge"])
@pytest.mark.parametrize("number", [0, -2, -1], ids=["other", "first values", "first versions"])
def test_a_file_that_the_disk_cannot_read_is_a_finding(site, tmp_path, monkeypatch, finder, number):
    pread, bad = os.pread, sorted(site.repo.glob("full/*.sst"))[number].stat().st_ino

    def failing(fd, *args):
        if os.fstat(fd).st_ino == bad:
            raise OSError(errno.EIO, "")
        return pread(fd, *args)

    monkeypatch.setattr(os, "pread", failing)
    if finder == "copy":
        done = bkctl("copy", site.repo, tmp_path / "copy")
    else:
        done = site.run(finder, *(("--to", tmp_path / "out") if finder == "restore" else ()))
    assert (done.code, site.run("status").code) == (5, 5), done.stderr
    site.run("prune", "--keep-last", 1)
    assert "old" in site.names()


def test_merge_keeps_the_schemas_after_a_transient_disk_error(site, monkeypatch):
    pread, bad = os.pread, max(site.repo.glob("full/*.sst")).stat().st_ino

    def failing(fd, *args):
        if os.fstat(fd).st_ino == bad and not (site.repo / "merged").exists():
            raise OSError(errno.EIO, "")
        return pread(fd, *args)

    monkeypatch.setattr(os, "pread", failing)
    done = site.run("merge", "--name", "merged")
    assert done.code == 0, done.stderr
    meta = backup_pb2.BackupMeta.FromString((site.repo / "merged/backupmeta").read_bytes())
    assert sorted(json.loads(each.table)["name"]["O"] for each in meta.schemas) == ["a", "b"]


@pytest.mark.parametrize("name", ["tags.json", "report.json"])
def test_copy_publishes_no_backup_without_its_pin_or_report(site, tmp_path, monkeypatch, name):
    assert site.run("pin", "old").code == 0
    pread, bad, target = os.pread, (site.repo / "old" / name).stat().st_ino, tmp_path / "copy"

    def failing(fd, *args):
        if os.fstat(fd).st_ino == bad and (target / "old").exists():
            raise OSError(errno.EIO, "")
        return pread(fd, *args)

    with monkeypatch.context() as patch:
        patch.setattr(os, "pread", failing)
        done = bkctl("copy", site.repo, target)
    assert (done.code, name in done.stderr) == (1, True), done.stderr
    assert not (target / "old/backupmeta").exists()
    assert bkctl("copy", site.repo, target).code == 0
    assert (target / "old" / name).read_bytes() == (site.repo / "old" / name).read_bytes()


@pytest.mark.parametrize("command", [("prune", "--keep-last", 5), ("delete", "old")])
def test_a_backup_whose_metadata_is_briefly_missing_is_no_leftover(site, monkeypatch, command):
    assert site.run("pin", "old").code == 0
    for path in site.repo.rglob("*"):
        os.utime(path, (site.now - 10 * 86400,) * 2)
    stat, missing = local.LocalStorage.stat, ["old/backupmeta"]

    def misreporting(self, name):
        return missing.remove(name) if name in missing else stat(self, name)

    monkeypatch.setattr(local.LocalStorage, "stat", misreporting)
    done = site.run(*command)
    assert (done.code, missing, site.names()) == (1, [], {"old", "full", "incr"}), done.stderr


def test_a_renamed_backup_keeps_its_finding(site):
    site.flip("incr")
    assert site.run("verify").code == 5
    (site.repo / "incr").rename(site.repo / "renamed")
    for _ in range(2):
        assert (site.run("status").code, site.run("prune", "--keep-last", 1).code) == (5, 0)
        assert "full" in site.names()
    site.flip("renamed")
    assert (site.run("verify").code, site.run("status").code) == (0, 0)


def test_copy_reports_a_target_that_is_known_to_be_corrupt(site, tmp_path):
    target = copy.copy(site)
    target.repo = shutil.copytree(site.repo, tmp_path / "off-site")
    target.flip("full")
    assert target.run("verify").code == 5
    site.backup("next", 3, "--incremental")
    done = bkctl("copy", site.repo, target.repo)
    assert (done.code, "the copy in the target is corrupt" in done.stdout + done.stderr) == (
        5,
        True,
    )


@pytest.mark.parametrize(("chosen", "code"), [("--all", 0), ("old", 1)])
def test_a_backup_that_is_pruned_during_verify_is_not_corrupt(site, monkeypatch, chosen, code):
    verify = Verifier.verify

    def pruning(verifier, name, *args, **options):
        assert verifier.catalog.backups
        shutil.rmtree(site.repo / "old", ignore_errors=True)
        return verify(verifier, name, *args, **options)

    monkeypatch.setattr(Verifier, "verify", pruning)
    done = site.run("verify", chosen)
    assert (done.code, "another run has removed it" in done.stdout) == (code, True)
    assert site.run("status").code == 0


def test_a_changed_or_omitted_key_is_reported(site):
    site.backup("one", 3, "--incremental", *KEY, "11" * 16)
    two = "--db", site.db, "--name", "two", f"--start-ts={site.ts(3)}", f"--end-ts={site.ts(2.5)}"
    assert site.run("backup", *two, *KEY, "22" * 16).code == 2
    rotated = site.run("backup", *two, "--json", "--overrule", "lost-key", *KEY, "22" * 16)
    assert (rotated.document["start_ts"], "key is not that of one" in rotated.stderr) == (0, True)
    assert site.run("verify", "--all", *KEY, "22" * 16).code == 0
    refused = site.run("backup", "--db", site.db, "--incremental")
    assert (refused.code, "newest backup, two, is encrypted" in refused.stderr) == (2, True)
    assert site.backup("plain", 2, "--incremental", "--crypter.method", "plaintext").stderr == ""
    assert "not encrypted, unlike two" in site.backup("later", 1, "--incremental").stderr


def test_a_chain_with_two_keys_is_not_restorable(site, tmp_path):
    site.backup("one", 3, *KEY, "11" * 16)
    elsewhere = copy.copy(site)
    elsewhere.repo = tmp_path / "elsewhere"
    elsewhere.backup("two", 2, f"--start-ts={site.ts(3)}", *KEY, "22" * 16)
    shutil.move(elsewhere.repo / "two", site.repo)
    done = site.run("verify", "two", *KEY, "22" * 16)
    assert (done.code, "its base backup one is encrypted with another key" in done.stdout) == (
        5,
        True,
    )
    assert [site.run("status", *KEY, key * 16).code for key in ("11", "22")] == [5, 5]


@pytest.mark.parametrize(("early", "base"), [(5, "incr"), (3000, "incr"), (20_000, "full")])
def test_a_relative_start_ts_may_be_slightly_before_the_base(site, early, base):
    start = f"--start-ts=-{int(time.time() - site.now) + 4 * 86400 + early}s"
    assert site.backup("next", 3, start).document["base"] == base


def test_status_does_not_trust_a_backup_from_a_clock_that_is_ahead(site):
    with time_machine.travel(site.now - 60 * 86400):
        done = site.run("status", "--max-age", "26h", "--warnings-only")
    assert (done.code, "ends in the future" in done.stderr) == (9, True)


def test_a_read_only_repository_is_verified(site, monkeypatch):
    def refuse(*args, **options):
        raise OSError(errno.EROFS, "")

    monkeypatch.setattr(local, "write_temporary", refuse)
    done = site.run("verify", "--warnings-only")
    assert (done.code, done.stdout + done.stderr) == (0, "")
    site.flip("incr")
    done = site.run("verify")
    assert (done.code, "warning: incr: the result cannot be recorded" in done.stderr) == (5, True)


@pytest.mark.parametrize("is_full", [False, True])
def test_a_corrupt_chain_takes_no_place_and_expires_as_usual(site, monkeypatch, is_full):
    site.backup("oldest", 35)
    site.flip("full")
    with monkeypatch.context() as patch:
        if is_full:
            fill_disk(patch)
        assert (site.run("verify").code, site.run("prune", "--keep-last", 1).code) == (5, 0)
    assert site.names() == {"old", "full", "incr"}
    site.backup("next", 3, "--incremental")
    site.run("prune", "--keep-last", 1)
    assert set(os.listdir(site.repo)) - {".bkctl-cache"} == {"next"}
    assert {each.name for each in site.repo.glob(".bkctl-cache/backups/*")} <= {"next"}


def test_all_commands_agree_on_latest_and_a_scheduled_check_covers_each_chain(site, tmp_path):
    site.backup("tables", 2, "--filter", "test.a", *KEY, "11" * 16)
    assert site.run("show", "latest", "--json").document["name"] == "incr"
    assert site.run("pin", "latest", "--json").document["backups"][0]["name"] == "incr"
    assert site.run("merge", "--dry-run", "--json").document["merged_from"] == ["full", "incr"]
    bkctl("copy", site.repo, tmp_path / "copy", "latest")
    assert sorted(os.listdir(tmp_path / "copy")) == [".bkctl-checks", "full", "incr"]  # adoptions
    assert site.run("verify", "--level", "deep").code == 0
    site.flip("tables")
    assert (site.run("verify", "latest").code, site.run("verify").code) == (0, 5)


@pytest.mark.parametrize("start", [4, 3])
def test_changes_uses_a_filtered_chain_that_has_the_tables(site, start):
    for age in 3, 1:
        site.backup(f"t{age}", age, "--incremental", "--filter", "test.a")
    changes = "changes", "--start-ts", site.ts(start), "--filter"
    done = site.run(*changes, "test.a")
    assert (done.code, f"{start - 1} inserted" in done.stdout) == (0, True), (
        done.stdout + done.stderr
    )
    assert site.run(*changes, "test.*").code == 2


@pytest.mark.parametrize(("lost", "used"), [("last", "incr"), ("full", "old")])
def test_lost_keys_are_filled_from_the_newest_backup_that_has_them(site, tmp_path, lost, used):
    site.backup("last", 3, "--incremental")
    for path in (site.repo / lost).glob("*.sst"):
        path.unlink()
    done = site.run("restore", "--to", tmp_path / "out", "--skip-damaged", "--fill-from", site.repo)
    assert f"backup {used}" in done.stdout + done.stderr
    if used == "incr":
        assert store_shows(tmp_path / "out").keys() == store_shows(site.db, site.ts(4)).keys()


def test_status_shows_times_sizes_checks_and_age(site, tmp_path):
    site.run("verify", "--level", "deep")
    site.backup("once", 20, "--filter", "test.a")
    done = site.run("status", "--json", "--max-age", "5d", "--metrics-file", tmp_path / "m.prom")
    chain, once = done.document["chains"]
    assert (done.code, chain["status"], once["status"]) == (9, "ok", "stale")
    assert [each["name"] for each in chain["restorable"]] == ["old", "full", "incr"]
    size = sum(each.stat().st_size for each in site.repo.glob("[fi]*/*.sst"))
    assert chain["restore"] == {"backups": ["full", "incr"], "size": size}
    assert (chain["verified"]["level"], once["verified"]) == ("deep", None)
    assert "bkctl_status_unhealthy_chains 1" in (tmp_path / "m.prom").read_text()
    assert bkctl(*once["next"]["command"].split()[1:]).code == 0
    assert [site.run("status", "--max-age", age).code for age in ("5d", "3d")] == [0, 9]
    next(site.repo.glob("full/*.sst")).unlink()
    assert site.run("status").code == 5


def test_status_reports_the_gap_for_which_a_restore_of_the_log_is_refused(tmp_path):
    pitr = shutil.copytree(require_shared() / "pitr", tmp_path / "pitr")
    source = "--storage", pitr / "full", "--log", pitr / "log"
    done = bkctl("status", *source, "--json")
    assert (done.code, done.document["log"]["status"]) == (5, "incomplete")
    assert "ADD INDEX" in done.document["log"]["gaps"][0]


def test_a_stopped_log_is_reported(site, monkeypatch):
    log = real_backups() / "log"
    end = (int(site.run("status", "--log", log, "--json").document["log"]["end_ts"]) >> 18) / 1000
    for age, is_stalled in (600, False), (7200, True):
        monkeypatch.setattr(time, "time", lambda age=age: end + age)
        for command in ["status"], ["verify", "--level", "size"]:
            assert ("has not advanced" in site.run(*command, "--log", log).stderr) == is_stalled


def test_a_damaged_log_is_not_reported_as_stopped(tmp_path):
    log = LogWriter(tmp_path, 5)
    log.put(row_key(5, 1), b"value", 9, 10)
    folder = log.finish(compose(int(time.time() * 1000)))
    next(folder.rglob("*.log")).unlink()
    done = bkctl("verify", "--log", folder, "--level", "size")
    assert (done.code, "has not advanced" in done.stderr) == (5, False)


@pytest.mark.parametrize(
    ("span", "keeps", "warns"),
    [("6m", True, True), ("6mo", True, False), ("1y", True, False), ("6min", False, False)],
)
def test_keep_within_does_not_take_months_for_minutes(site, span, keeps, warns):
    done = site.run("prune", "--keep-within", span, "--warnings-only")
    assert (done.code, "old" in site.names(), bool(done.stderr)) == (0, keeps, warns)


def test_minutes_stay_minutes_for_frequent_backups(site):
    site.backup("soon", 3.999)
    assert "means minutes" in site.run("prune", "--keep-within", "6m").stderr
    assert "old" in site.names()
    for number, days in enumerate((3.998, 3.997, 3.996)):
        site.backup(f"soon{number}", days)
    assert site.run("prune", "--keep-within", "6m", "--warnings-only").stderr == ""
    assert "old" not in site.names()


def test_another_users_backup_blocks_nothing_and_keeps_its_base(site, tmp_path, monkeypatch):
    open_child = local.open_child

    def denying(parent, name):
        if name == "incr":
            raise OSError(errno.EACCES, "")
        return open_child(parent, name)

    monkeypatch.setattr(local, "open_child", denying)
    assert "incr cannot be read" in site.backup("next", 3, "--incremental").stderr
    site.backup("new", 2)
    for command in ["restore", "--to", tmp_path / "out"], ["verify"], ["prune", "--keep-last", 1]:
        done = site.run(*command, "--warnings-only")
        assert (done.code, "incr cannot be read" in done.stderr) == (0, True), done.stderr
    assert site.names() == {"old", "full", "incr", "new"}
    assert site.run("restore", "incr", "--to", tmp_path / "other").code == 1


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_root_leaves_the_records_to_the_repositorys_owner(site):
    os.chown(site.repo, 1234, 1234)
    site.run("verify")
    records = site.repo / ".bkctl-checks"
    assert {each.stat().st_uid for each in (records, *records.iterdir())} == {1234}


def test_without_file_locks_one_of_several_exchanges_wins(tmp_path, monkeypatch):
    def refuse(*args):
        raise OSError(errno.ENOLCK, "")

    monkeypatch.setattr(fcntl, "flock", refuse)
    storage = local.LocalStorage(tmp_path)
    storage.create("lock", b"old")
    with ThreadPoolExecutor(4) as pool:
        tries = [pool.submit(storage.exchange, "lock", b"old", b"%d" % n) for n in range(4)]
    assert sum(isinstance(each.exception(), ChangedError) for each in tries) == 3
    assert tries[int(storage.read("lock"))].exception() is None
    assert os.listdir(tmp_path) == ["lock"]


def test_a_filter_that_was_recorded_as_typed_is_the_same_filter(site):
    rules = "--filter", "test.B", "--filter", "test.a"
    site.backup("before", 3, *rules)
    claim = json.loads((path := site.repo / "before" / "backup.lock").read_text())
    claim["settings"]["filter"] = rules[1::2]
    path.write_text(json.dumps(claim))
    assert site.backup("after", 2, "--incremental", *rules).document["base"] == "before"


@pytest.mark.parametrize(
    ("place", "code"),
    [
        ("~/repo", 0),
        ("$HOME/repo", 0),
        ("${HOME}/repo", 0),
        ("$UNSET/x", 2),
        ("u@nas:x", 2),
        ("nas:/x", 2),
    ],
)
def test_an_unexpanded_path_is_used_literally_only_if_it_contains_backups(
    site, tmp_path, monkeypatch, place, code
):
    monkeypatch.chdir(tmp_path)
    command, home = ("list", "--storage", place, "--json"), {"HOME": str(tmp_path)}
    assert bkctl(*command, env=home).code == code
    shutil.copytree(site.repo / "old", tmp_path / place / "old")
    assert len(bkctl(*command, env=home).document["backups"]) == 1


def test_a_lost_mount_is_reported_every_night(site, monkeypatch):
    with monkeypatch.context() as patch:
        is_mount = os.path.ismount
        patch.setattr(
            os.path, "ismount", lambda path: str(path) == str(site.repo) or is_mount(path)
        )
        assert site.backup("mounted", 3).stderr == ""
    shutil.rmtree(site.repo)
    for age in 2, 1:
        assert "is not mounted" in site.backup(f"n{age}", age).stderr


@pytest.mark.parametrize(("early", "is_full"), [(2, True), (3600, True), (3 * 3600, False)])
def test_full_every_tolerates_an_early_start(site, early, is_full):
    done = site.backup("next", 2 + early / 86400, "--incremental", "--full-every", "3d")
    assert (done.document["start_ts"] == 0) == is_full
