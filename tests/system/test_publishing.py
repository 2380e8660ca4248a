"""When backup, merge and copy publish, and what they leave in the repository."""

import inspect
import json
import shutil
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from bkctl import __version__
from bkctl.backup import pipeline
from bkctl.backup.publish import publication
from bkctl.codec.memcomparable import encode
from bkctl.errors import CorruptionError, OutageError, StorageError, TempSpaceError
from bkctl.maintain.copy import backup as copying
from bkctl.maintain.merge import merge
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.source.dispatch.local_executor import LocalExecutor
from bkctl.storage.base import RandomReader
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import parse_storage
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.support.inline_execution import inline
from tests.support.system.repositories import KEY, Site, site
from tests.support.take_backup import Quiet

pytestmark = pytest.mark.usefixtures("one_process")
__all__ = ["site"]
WITH_KEY = *KEY, "ab" * 16
WRITERS = {"backup": pipeline, "merge": merge}
PUBLISHERS = {"backup": publication, "merge": merge}


@pytest.fixture(scope="module")
def backed_up(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("site"))
    with inline():
        for name, *options in ("old", 30), ("full", 5), ("incr", 4, "--incremental"):
            site.backup(name, *options)
    return site


def calls_of(monkeypatch, owner, name):
    """Return a list that gets the arguments of each call of a function, by their names."""
    real, calls = getattr(owner, name), []

    def spy(*arguments, **options):
        calls.append(inspect.signature(real).bind(*arguments, **options).arguments)
        return real(*arguments, **options)

    monkeypatch.setattr(owner, name, spy)
    return calls


def before(monkeypatch, owner, name, action):
    real = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *all, **more: (action(*all), real(*all, **more))[1])


def fail(*arguments):
    raise StorageError("the disk failed")


def write(site, command, *options):
    source = ("--db", site.db, "--end-ts", site.ts(4)) if command == "backup" else ()
    return site.run(command, *source, "--name", "new", "--json", *options)


def meta_of(repository, name="new"):
    return BackupDir(LocalStorage(repository), name).read_meta()


def report_of(site, name="new"):
    return json.loads((site.repo / name / "report.json").read_text())


def files_of(folder):
    return {e.relative_to(folder): e.read_bytes() for e in folder.rglob("*") if e.is_file()}


def steal_locks(repository):
    for lock in (*repository.glob("bkctl.lock"), *repository.glob(".bkctl-locks/*")):
        lock.write_text("{}")


@pytest.mark.parametrize("command", WRITERS)
def test_nothing_is_published_without_the_lock(site, monkeypatch, command):
    before(monkeypatch, BackupDir, "publish", lambda *_: steal_locks(site.repo))
    assert write(site, command).code
    assert "new" not in site.names()


@pytest.mark.parametrize("command", WRITERS)
def test_a_published_backup_has_its_files_and_no_others(site, monkeypatch, command):
    stray = site.repo / "new" / min(site.repo.glob("old/*.sst")).name
    before(monkeypatch, BackupDir, "publish", lambda *_: stray.touch())
    done = write(site, command, "--compression", "lz4")
    assert done.code == 0, done.stderr
    meta, last, report = meta_of(site.repo), meta_of(site.repo, "incr"), report_of(site)
    assert (meta.start_version, meta.end_version) == (0, site.ts(4))
    assert (meta.cluster_id, meta.is_raw_kv, meta.raw_ranges) == (last.cluster_id, False, ())
    assert (meta.cluster_version, meta.is_partial) == ("", False)
    assert report["pace"]
    assert all(b"LZ4" in each.read_bytes() for each in site.repo.glob("new/*.sst"))
    assert json.loads((site.repo / "new/backup.lock").read_text())["command"] == command
    assert __version__ in meta.br_version
    assert meta.tables is not None
    assert meta.backup_size == sum(e.stat().st_size for e in site.repo.glob("new/*.sst"))
    others = set(map(str, files_of(site.repo / "new"))) - {each.name for each in meta.files}
    assert others == {"backup.lock", "backupmeta", "report.json"}
    assert report["total_kvs"] == sum(report_of(site, e)["total_kvs"] for e in ("full", "incr"))
    for field in "store_id", "cluster_id", "lineages", "complete_through", "end_ts", "mode":
        assert report[field] == report_of(site, "incr")[field]
    assert (report["name"], report["codec"]) == ("new", "lz4")


@pytest.mark.parametrize("command", WRITERS)
def test_a_failed_cleanup_does_not_fail_a_published_backup(site, monkeypatch, command):
    monkeypatch.setattr(BackupDir, "remove_unnamed", fail)
    monkeypatch.setattr(WRITERS[command], "remove_checkpoints", fail)
    assert write(site, command).code == 0


@pytest.mark.parametrize("command", WRITERS)
def test_a_failed_range_is_reported_and_resumed(site, monkeypatch, command):
    with monkeypatch.context() as patch:
        patch.setattr(LocalStorage, "save_files", fail)
        assert write(site, command).code == 3
    assert (report_of(site)["status"], "new" in site.names()) == ("failed", False)
    with monkeypatch.context() as patch:
        patch.setattr(BackupDir, "publish", fail)
        assert write(site, command, "--resume").code == 1
    assert write(site, command).code == 2
    assert write(site, command, "--resume", "--compression", "lz4").code == 2
    monkeypatch.setattr(LocalStorage, "save_files", fail)
    assert write(site, command, "--resume").code == 0
    ranges = report_of(site)["ranges"]
    assert ranges["done"] == ranges["total"] == report_of(site)["resumed"]
    assert site.run("scan", "new").stdout == site.run("scan", "incr").stdout


def test_an_outage_is_not_repeated_for_each_file(site, monkeypatch):
    tried = []

    def outage(*arguments):
        tried.append(arguments)
        raise OutageError("the service failed")

    monkeypatch.setattr("bkctl.source.worker.uploader.SMALL_BYTES", 0)
    monkeypatch.setattr("bkctl.source.worker.uploader.THREADS", 1)
    monkeypatch.setattr(LocalStorage, "save_files", outage)
    assert (write(site, "backup").code, len(tried)) == (3, 1)


@pytest.mark.parametrize("ending", ["complete", "cancelled", "failed", "resumed"])
def test_a_salvaged_backup_is_published_only_if_its_scan_has_ended(tmp_path, monkeypatch, ending):
    with TikvStore(tmp_path / "db") as store:
        store.set_regions([(2, b"", b"m", 5), (4, b"m", b"", 5)])
        store.write_record(b"a", 11, b"P\x0av\x01x")
        store.write_record(b"x", 11, b"?")
    scan, failures = pipeline.scan_plan, []

    def end(setup, *arguments):
        result = scan(setup, *arguments)
        failures.extend(result.failures)
        if not setup.may_omit:
            return result
        assert result.lost
        return replace(
            result, cancelled=ending == "cancelled", failures=failures * (ending == "failed")
        )

    monkeypatch.setattr(pipeline, "scan_plan", end)
    repository = tmp_path / "repo"
    command = (
        "backup",
        "--db",
        tmp_path / "db",
        "--storage",
        repository,
        "--name",
        "a",
        "--skip-damaged",
    )
    if is_resumed := ending == "resumed":
        with monkeypatch.context() as patch:
            patch.setattr(pipeline, "scan_plan", fail)
            assert bkctl(*command).code == 1
    done = bkctl(*command, *["--resume"] * is_resumed)
    assert "starts again without them, as a-partial" in done.stderr
    assert (repository / "a").exists() == ("backup a is kept" in done.stderr) == is_resumed
    is_published = (repository / "a-partial/backupmeta").exists()
    assert is_published == (done.code == 8) == (ending in ("complete", "resumed"))
    assert not is_published or meta_of(repository, "a-partial").is_partial


def test_a_partial_name_gets_no_second_suffix(site):
    site.backup("new-partial", 3, "--skip-damaged")
    assert "new-partial" in site.names()


@pytest.mark.parametrize(("has_losses", "cancelled"), [(True, False), (False, False), (True, True)])
def test_a_lost_worker_is_a_warning(site, monkeypatch, has_losses, cancelled):
    scan, ending = pipeline.scan_plan, {"has_losses": has_losses, "cancelled": cancelled}
    monkeypatch.setattr(pipeline, "scan_plan", lambda *e: replace(scan(*e), **ending))
    assert ("process was lost" in write(site, "backup").stderr) == (has_losses and not cancelled)


def test_the_workers_exit_before_the_backup_is_published(site, monkeypatch):
    dismissals = calls_of(monkeypatch, LocalExecutor, "dismiss")
    assert (write(site, "backup").code, len(dismissals)) == (0, 1)


def test_a_corrupt_base_is_recorded(site, monkeypatch):
    scan, name = pipeline.scan_plan, min(site.repo.glob("full/*.sst")).name
    monkeypatch.setattr(pipeline, "scan_plan", lambda *e: replace(scan(*e), base_damage=name))
    assert name in site.backup("new", 3, "--incremental").stderr
    assert list(site.repo.glob(".bkctl-checks/backup-full-*.findings"))


def test_a_backup_protects_its_bases_and_passes_its_warnings_on(site, monkeypatch):
    retained = calls_of(monkeypatch, publication, "retain_bases_of")
    monkeypatch.setattr(pipeline, "is_clock_behind", lambda *_: True)
    monkeypatch.setattr(pipeline, "read_keyspaces", lambda e, warn: warn(f"{e.name}: no PD") or ())
    told = site.backup("new", 3, "--incremental").stderr
    assert ("clocks is wrong" in told, "new: no PD" in told) == (True, True)
    assert retained[0]["report"].base == "incr"


@pytest.mark.parametrize("command", WRITERS)
def test_a_filter_selects_the_schemas(site, monkeypatch, command):
    tables = "--filter", "test.a"
    site.backup("one", 6, *tables)
    site.backup("two", 4, *tables, "--incremental")
    calls = calls_of(monkeypatch, PUBLISHERS[command], "with_schemas")
    assert write(site, command, *(tables if command == "backup" else ["two"])).code == 0
    assert calls[0]["wanted"].recorded == ("test.a",)


@pytest.mark.parametrize("command", WRITERS)
def test_unreadable_schemas_are_noted(site, monkeypatch, command):
    def corrupt(*arguments, **options):
        raise CorruptionError("odd schemas")

    monkeypatch.setattr("bkctl.backup.publish.br_schemas.describe_tables", corrupt)
    assert "warning: TiDB's schemas cannot be read" in write(site, command).stderr
    assert "odd schemas" in str(report_of(site)["notes"])
    assert meta_of(site.repo).is_txn_kv
    assert site.run("backup", "--db", site.db, "--schemas").code == 1


@pytest.mark.parametrize("command", WRITERS)
def test_the_key_encrypts_the_result(site, command):
    assert write(site, command, *WITH_KEY, *["--schemas"] * (command == "backup")).code == 0
    assert all(each.cipher_iv for each in meta_of(site.repo).files)
    done = write(site, command, *WITH_KEY, "--work-dir", site.repo)
    assert "work directory" in done.stderr


@pytest.mark.parametrize("api", [0, 2])
def test_a_merge_of_rawkv_keeps_its_range_and_api_version(tmp_path, monkeypatch, api):
    storage, bounds = ("--storage", tmp_path / "repo"), ("--start-key", "7200", "--end-key", "7201")
    for key in b"r\0\0\0a", b"r\0\0\0b":
        with TikvStore(tmp_path / "db", api_version=api) as store:
            store.set_regions([(2, b"", b"", 5)])
            store.put_raw(encode(key) + b"\xff" * 7 + b"\xf0" if api else key, b"value\0")
        how = "--raw", "--incremental", "--name", key[-1:].decode(), *bounds
        assert bkctl("backup", "--db", tmp_path / "db", *storage, *how).code == 0
    assert ("keyspace names" in (tmp_path / "repo/a/report.json").read_text()) == bool(api)
    with monkeypatch.context() as patch:
        patch.setattr(BackupDir, "publish", fail)
        assert bkctl("merge", *storage, "--name", "new").code == 1
    monkeypatch.setattr(LocalStorage, "save_files", fail)
    assert bkctl("merge", *storage, "--name", "new", "--resume").code == 0
    meta, first = meta_of(tmp_path / "repo"), meta_of(tmp_path / "repo", "a")
    assert (meta.raw_ranges, meta.api_version) == (first.raw_ranges, api)
    assert (meta.is_raw_kv, meta.is_txn_kv) == (True, False)


def test_a_merge_uses_its_hosts_limits_and_callbacks(site, monkeypatch):
    locks, runs = (calls_of(monkeypatch, merge, name) for name in ("repository_lock", "_run"))
    spec, events, asked = parse_storage(str(site.repo)), [], []
    request = merge.MergeRequest(spec, name="new", rate_limit=1 << 30, wait_lock=7)
    with merge.backup_workers(1) as remote:
        hosts = SimpleNamespace(
            reaching=lambda e: asked.append(e) or remote, take_place=lambda: "h"
        )
        result = merge.merge(request, Quiet(events.append), bool, print, hosts=hosts)
    assert (result.name, result.read_on, result.report.status) == ("new", "h", "ok")
    assert (asked, "range_done" in events) == ([(spec, result.chain.samples)], True)
    lock, context = locks[0], runs[0]["context"]
    assert [lock[e] for e in ("command", "wait", "is_cancelled", "notify")] == [
        "merge",
        7,
        bool,
        print,
    ]
    assert (context.hosts, context.is_cancelled, context.notify) == (remote, bool, print)
    assert runs[0]["output"].rate_limit == 1 << 30


def test_one_backup_or_a_chain_without_its_files_is_not_merged(site):
    min(site.repo.glob("full/*.sst")).unlink()
    for last in "old", "incr":
        request = merge.MergeRequest(parse_storage(str(site.repo)), last, "new")
        result = merge.merge(request, Quiet())
        assert (result.chain.last.name, result.name, result.report) == (last, "new", None)


def test_the_merge_of_a_dead_process_is_resumed(site, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(BackupDir, "publish", fail)
        assert write(site, "merge").code == 1
    claim = site.repo / "new/backup.lock"
    claim.write_text(json.dumps(json.loads(claim.read_text()) | {"process_started": 1}))
    assert write(site, "merge").code == 0


@pytest.fixture
def copy(site, tmp_path):
    """Return a function that copies the backup `old` to the repository `copy`."""
    for name in "full", "incr":
        shutil.rmtree(site.repo / name)
    return lambda: bkctl("copy", site.repo, tmp_path / "copy", "--json")


def test_a_copy_is_not_published_without_the_lock(copy, tmp_path, monkeypatch):
    before(monkeypatch, BackupDir, "publish_copy", lambda *_: steal_locks(tmp_path / "copy"))
    assert copy().code
    assert not (tmp_path / "copy/old/backupmeta").exists()


@pytest.mark.parametrize("stop", ["save_file", "publish_copy"])
def test_a_resumed_copy_keeps_only_what_is_right(site, copy, tmp_path, monkeypatch, stop):
    site.run("pin", "old")
    with monkeypatch.context() as patch:
        patch.setattr(LocalStorage if stop == "save_file" else BackupDir, stop, fail)
        assert copy().code == 1
    (site.repo / "old/tags.json").unlink()
    first, *others = sorted(site.repo.glob("old/*.sst"))
    (tmp_path / "copy/old" / first.name).write_bytes(bytes(first.stat().st_size))
    for each in others:
        shutil.copy(each, tmp_path / "copy/old")
    saved = []
    before(monkeypatch, LocalStorage, "save_file", lambda _, name, path: saved.append(name))
    done = copy()
    assert (done.code, saved) == (0, [f"old/{first.name}"])
    assert done.document["backups"][0]["kept_files"] == len(others)
    assert files_of(tmp_path / "copy/old") == files_of(site.repo / "old")


@pytest.mark.parametrize(
    ("pattern", "change", "code", "told"),
    [
        ("*.sst", lambda e: e.write_bytes(e.read_bytes()[::-1]), 5, "SHA-256 does not match"),
        ("*.sst", lambda e: e.write_bytes(b"x"), 5, "has 1 bytes"),
        ("*.sst", lambda e: e.unlink(), 5, "is missing"),
        ("backupmeta", lambda e: e.write_bytes(b"x"), 5, "changed while"),
    ],
)
def test_a_source_that_changes_is_not_copied(
    site, copy, tmp_path, monkeypatch, pattern, change, code, told
):
    path = min(site.repo.glob(f"old/{pattern}"))
    before(monkeypatch, LocalStorage, "staging_dir", lambda *_: change(path))
    done = copy()
    assert (done.code, told in done.stdout, path.name in done.stdout) == (code, True, True)
    assert not (tmp_path / "copy/old/backupmeta").exists()


@pytest.mark.parametrize("state", ["deleted", "foreign", "br"])
def test_a_copy_takes_over_only_a_deleted_backup(site, copy, tmp_path, monkeypatch, state):
    target = BackupDir(LocalStorage(tmp_path / "copy"), "old")
    target.claim(b"{}" if state == "br" else b'{"host": "other", "pid": 1}')
    if state == "br":
        (site.repo / "old/backup.lock").write_bytes(b"{}")
    if state == "deleted":
        target._mark_deleted("old/backup.lock")
    done = copy()
    assert (done.code == 0) == target.is_complete() == (state == "deleted")
    assert ("not a copy of the source" in done.stderr + done.stdout) == (state != "deleted")


def copier(site, tmp_path, name, taken):
    """Return the copier of a backup. `taken` gets the bytes that count against the rate limit."""
    target = LocalStorage(tmp_path / "copy")
    own, theirs = BackupDir(LocalStorage(site.repo), name), BackupDir(target, name)
    context = copying.CopyContext(tmp_path / "unused", taken.append, abs, bool)
    return copying.BackupCopy(own, theirs, target, context)


def test_a_copy_compares_a_file_without_a_hash_with_the_services_crc(site, tmp_path, monkeypatch):
    monkeypatch.setattr(RandomReader, "crc32c", 1)
    own = copier(site, tmp_path, "full", [])
    with pytest.raises(StorageError, match="corrupted during download"):
        own.copy_file(copying.WantedFile("report.json"), tmp_path / "staged")


def test_a_copy_checks_its_source_and_protects_its_bases(site, tmp_path, monkeypatch):
    checked, retained = (
        calls_of(monkeypatch, copying, e) for e in ("check_metadata", "retain_bases")
    )
    claims, taken = calls_of(monkeypatch, BackupDir, "claim"), []
    assert copier(site, tmp_path, "incr", taken).run(bool, ["full"]) == ()
    assert (checked[0]["schemas"], retained[0]["names"]) == (True, ["full"])
    assert [*claims[0].values()][1] == (site.repo / "incr/backup.lock").read_bytes()
    assert sum(taken) > meta_of(site.repo, "incr").backup_size
    assert all(e.stat().st_mode & 0o007 == 0 for e in (tmp_path / "copy/incr").iterdir())
    (missing := min(site.repo.glob("old/*.sst"))).unlink()
    assert [e.file for e in copier(site, tmp_path, "old", []).run(bool, [])] == [missing.name]
    assert not (tmp_path / "copy/old").exists()


def test_a_copy_names_the_file_that_fails(site, tmp_path, monkeypatch):
    each = copier(site, tmp_path, "old", [])
    with pytest.raises(TempSpaceError, match="absent"):
        each.copy_file(copying.WantedFile("report.json"), tmp_path / "absent/file")
    with pytest.raises(TempSpaceError, match="absent"):
        each._save("report.json", tmp_path / "absent/file")
    site.run("pin", "old")
    (site.repo / "old/report.json").unlink()
    monkeypatch.setattr(each, "copy_file", lambda *_: "is missing")
    with pytest.raises(StorageError, match=r"tags\.json is missing"):
        each._copy_optional(["report.json", "tags.json"])
