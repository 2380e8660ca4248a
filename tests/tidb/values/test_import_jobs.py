"""A table that IMPORT INTO is loading is readable, but no reader takes it for complete."""

from __future__ import annotations

import shutil

import pytest

from bkctl.storage.base import DeniedError, UnreadableFileError
from bkctl.storage.local import LocalStorage
from bkctl.tidb.schema.meta_reader import DatabaseInfo, read_table, to_json
from bkctl.tidb.values import import_jobs
from tests.support.console import bkctl
from tests.support.fake_cluster.cluster import Cluster
from tests.support.take_backup import files_of
from tests.tidb.made import number, row_key, table_info
from tests.verdict.scene import AFTER, BEFORE, JOB_COLUMNS, READERS, TABLE, Scene, job_row

pytestmark = pytest.mark.usefixtures("one_process")

WARNING = "table shop.t: IMPORT INTO job 1 had not finished loading it"
UNKNOWN = "cannot read mysql.tidb_import_jobs"
OTHER = "--filter", "shop.other"


def export(scene: Scene, *options: object):
    shutil.rmtree(out := scene.folder / "out", ignore_errors=True)
    return bkctl("export", *scene.source, *scene.at, *options, "--format", "csv", "--to", out)


@pytest.fixture
def scene(tmp_path, monkeypatch) -> Scene:
    return Scene(tmp_path / "scene", monkeypatch, import_statuses=(b"running",))


def test_only_the_rows_that_may_be_unfinished_are_decoded(monkeypatch):
    document = to_json(table_info(5, "tidb_import_jobs", cols=JOB_COLUMNS))
    table = read_table(DatabaseInfo(1, "mysql", {}), document)
    statuses = b"finished", b"failed", b"cancelled", b"pending", b"running"
    rows = [job_row(100 + n, status) for n, status in enumerate(statuses, 1)]
    rows.append(job_row(106, b"finished", name=b"running_totals"))
    pairs = [(row_key(5, number(n)), row) for n, row in enumerate(rows, 1)]
    decoded, decode = [], import_jobs._decode
    monkeypatch.setattr(import_jobs, "_decode", lambda *row: decoded.append(row) or decode(*row))
    loaders = import_jobs.read_loaders(table, lambda start, end: iter(pairs))
    assert loaders == {104: "IMPORT INTO job 4", 105: "IMPORT INTO job 5"}
    assert len(decoded) == 3


@pytest.mark.thorough
@pytest.mark.parametrize("source", ["backups", "filtered", "stores", "log"])
def test_only_the_imported_table_is_suspected(scene, source):
    if source == "stores":
        scene.source, scene.at = ("--db", scene.store), ("--at", scene.after)
    elif source == "log":
        scene.log().without_filter().finish(scene.after + 50)
    else:
        scene.backups(*("--filter", "shop.*") * (source == "filtered"))
    for options in TABLE, ():
        done = export(scene, *options, "--json")
        assert (done.code, done.stderr.count(WARNING)) == (8, 1), done.stderr
        assert done.document["status"] == "partial"
        assert WARNING in done.document["doubts"][0]
    done = export(scene, *OTHER)
    assert (done.code, "warning" in done.stderr) == (0, False), done.stderr
    times = "--start-ts", scene.before, "--end-ts", scene.after
    for command in "changes", "undo":
        done = bkctl(command, *scene.source, *times, *TABLE)
        assert (done.code, "IMPORT INTO job 1" in done.stderr) == (8, True), done.stderr
        done = bkctl(command, *scene.source, *times, *OTHER)
        assert (done.code, "IMPORT" in done.stderr) == (0, False), done.stderr


@pytest.mark.thorough
@pytest.mark.parametrize("status", [b"finished", b"failed", b"cancelled"])
def test_a_job_that_has_ended_says_nothing(tmp_path, monkeypatch, status):
    scene = Scene(tmp_path / "scene", monkeypatch, import_statuses=(b"running", status))
    scene.backups()
    assert READERS["export"](scene) == ("0", AFTER)
    assert export(scene, "full").code == 8
    for source in scene.source, ("--db", scene.store):  # An undo would restore half of the import.
        done = bkctl("undo", *source, "--start-ts", scene.before, "--end-ts", scene.after)
        assert (done.code, "at the start of the time range" in done.stderr) == (8, True)
    assert bkctl("undo", "--db", scene.store, "--txn", scene.txn).code == 0
    scene.backup = ("full",)
    assert READERS["restore --as-new"](scene) == ("2>8", BEFORE)


@pytest.mark.thorough
def test_a_backup_without_the_imported_table_is_whole(scene):
    scene.backups(*OTHER)
    assert export(scene).code == 0
    with Cluster(scene.folder / "cluster", stores=1) as cluster:
        done = bkctl("restore", *scene.source, "--pd", cluster.pd_address)
    assert (done.code, "IMPORT" in done.stderr) == (0, False), done.stderr


def test_corrupt_jobs_withhold_no_table(scene):
    folder = scene.back_up("full", scene.after)
    job = row_key(scene.job_table["id"], number(1))
    [file] = (e for e in files_of(scene.repo, "full") if e.start_key <= job < (e.end_key or b"u"))
    (folder / file.name).write_bytes(bytes(file.size))
    done = export(scene, *OTHER)
    assert (done.code, UNKNOWN in done.stderr) == (0, True), done.stderr


@pytest.mark.parametrize("error", [DeniedError, UnreadableFileError])
def test_unreadable_jobs_withhold_no_changes(scene, monkeypatch, error):
    scene.backups()
    job, real = row_key(scene.job_table["id"], number(1)), LocalStorage.open
    [file] = (e for e in files_of(scene.repo, "full") if e.start_key <= job < (e.end_key or b"u"))

    def failing(self, name, *more, **options):
        if name.endswith(file.name):
            raise error(f"cannot read {name}")
        return real(self, name, *more, **options)

    monkeypatch.setattr(LocalStorage, "open", failing)
    times = "--start-ts", scene.before, "--end-ts", scene.after
    done = bkctl("changes", *scene.source, *times, *OTHER)
    assert (done.code, UNKNOWN in done.stderr) == (0, True), done.stderr


def test_the_row_check_names_the_table(scene):
    scene.backups()
    done = bkctl("verify", *scene.source, "--level", "rows")
    assert (done.code, WARNING in done.stderr) == (8, True), done.stderr
    assert "is still loading them" in done.stdout


def test_rows_are_not_put_back_during_an_import(tmp_path, monkeypatch):
    scene = Scene(tmp_path / "scene", monkeypatch, import_statuses=(b"finished", b"running"))
    scene.back_up("full", scene.before)
    shutil.copytree(scene.store, scene.folder / "cluster" / "store-1")
    with Cluster(scene.folder / "cluster", stores=1) as cluster:
        done = bkctl("restore", *scene.source, *TABLE, "--pd", cluster.pd_address, "--as-new")
    assert (done.code, "job 1 is loading the table right now" in done.stderr) == (2, True)


def test_a_running_cluster_shows_the_job(scene):
    shutil.copytree(scene.store, scene.folder / "cluster" / "store-1")
    with Cluster(scene.folder / "cluster", stores=1) as cluster:
        words = "changes", "--pd", cluster.pd_address, "--start-ts", scene.before
        done, other = (bkctl(*words, "--gc-safe-point", 1, *each) for each in (TABLE, OTHER))
    assert (done.code, "IMPORT INTO job 1" in done.stderr) == (8, True), done.stderr
    assert other.code == 0, other.stderr


def test_a_log_that_ends_the_job_lacks_its_rows(scene):
    log, job = scene.log().without_filter(), row_key(scene.job_table["id"], number(1))
    log.put(job, job_row(scene.model["id"], b"finished"), scene.txn + 2, scene.txn + 3)
    log.finish(scene.after + 50)
    scene.at = "--at", scene.after + 40
    done = export(scene, *TABLE)
    assert (done.code, "IMPORT INTO loaded table" in done.stderr) == (2, True), done.stderr
    assert export(scene, *OTHER).code == 0
