"""When backup, merge and copy publish, and what they leave in the repository."""

import json
import shutil

import pytest
from msgspec.structs import replace

from bkctl import __version__
from bkctl.backup import pipeline
from bkctl.errors import OutageError, StorageError
from bkctl.maintain.merge import merge
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.storage.local import LocalStorage
from examples.tikv_store import TikvStore
from tests.support.console import bkctl
from tests.system import test_repository_health

pytestmark = pytest.mark.usefixtures("one_process")
backed_up, site = test_repository_health.backed_up, test_repository_health.site
WRITERS = {"backup": pipeline, "merge": merge}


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


@pytest.mark.parametrize("ending", ["complete", "cancelled", "failed"])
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
    done = bkctl(
        "backup", "--db", tmp_path / "db", "--storage", repository, "--name", "a", "--skip-damaged"
    )
    assert "starts again without them, as a-partial" in done.stderr
    assert not (repository / "a").exists()
    is_published = (repository / "a-partial/backupmeta").exists()
    assert is_published == (done.code == 8) == (ending == "complete")
    assert not is_published or meta_of(repository, "a-partial").is_partial


@pytest.mark.parametrize("has_losses", [True, False])
def test_a_lost_worker_is_a_warning(site, monkeypatch, has_losses):
    scan = pipeline.scan_plan
    monkeypatch.setattr(pipeline, "scan_plan", lambda *e: replace(scan(*e), has_losses=has_losses))
    assert ("worker process was lost" in write(site, "backup").stderr) == has_losses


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
