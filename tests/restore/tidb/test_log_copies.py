"""`restore --tidb` ingests beside a log backup task only if the task's storage gets the files."""

import json
import shutil
import stat
from pathlib import Path

import pytest

from bkctl.clients.etcd.log_task import TaskInfo
from bkctl.codec.proto.backup_pb2 import BackupMeta
from bkctl.codec.proto.log_task_pb2 import StreamBackupTaskInfo
from bkctl.errors import ClusterError, StorageError
from bkctl.mvcc.format.keys import MAX_TS, split_versioned
from bkctl.pitr.log.backup import open_log
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.cluster.mvcc_sst_writer import RecordFile
from bkctl.restore.into_log import migrations, task_storage
from bkctl.restore.into_log.task_storage import TaskStorageFinder
from bkctl.restore.tidb.loading import log_copies
from bkctl.sst.read.reader import SstReader
from bkctl.storage.br_folder import BrFolder
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import open_backend, parse_storage
from tests.storage.clouds import url_of
from tests.storage.servers import s3_server
from tests.support.console import bkctl
from tests.support.fake_cluster import importing
from tests.support.restore.site import site
from tests.support.restore.subscribers import feed
from tests.support.restore.tables import made
from tests.support.restore.task_log import INFO, LABEL, Log

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]
__all__ = ["made", "site"]


@pytest.fixture(autouse=True)
def not_detached(monkeypatch):
    monkeypatch.setattr(migrations, "call_detached", lambda _, function: function())


@pytest.fixture
def log(site, tmp_path):
    site.cluster.state.version = "8.5.8"
    return Log(site, tmp_path / "log")


def fail(*given):
    raise ClusterError("interrupted")


def test_the_log_gets_the_files_before_the_table_gets_its_name(site, log):
    before, seen = log.files(), []
    assert site.restore("--dry-run").document["tables"][0]["copied_to"] == LABEL
    assert log.files() == before
    site.after("RENAME", lambda: seen.extend(log.records()))
    log.assert_has_orders(done := site.restore())
    assert (seen, bool(site.ingested), "warning" in done.stderr) == (log.records(), True, False)
    new = [log.folder / name for name in log.files() - before]
    assert len(new) == len(seen[0].files) + 2
    modes = {stat.S_IMODE(each.stat().st_mode) for file in new for each in (file, file.parent)}
    assert modes == {0o644, 0o777}


def test_a_key_range_that_is_copied_in_several_pieces_is_complete(site, log, monkeypatch):
    monkeypatch.setattr("bkctl.restore.tidb.loading.rewrite_worker._WORKING_BYTES", 1024)
    monkeypatch.setattr("bkctl.restore.into_log.record._HELD_BYTES", 2048)
    log.assert_has_orders(site.restore())
    (record,) = log.records()
    ranges = [each.name.rsplit("_", 3)[0] for each in record.files if each.cf == "write"]
    assert len(ranges) > 2 * len(set(ranges))


def test_a_base_backup_that_lacks_a_file_is_older_than_its_copy(site, log, monkeypatch):
    load_all, bases = Loader.load_all, []

    def back_up_first(loader, files):
        bases.extend([loader.stores.pd.tso()] * len(files))
        load_all(loader, files)

    monkeypatch.setattr(Loader, "load_all", back_up_first)
    log.assert_has_orders(site.restore())
    (record,) = log.records()
    copies = sorted(record.files, key=lambda each: each.end_version)
    for base_ts, copy in zip(bases, copies, strict=True):
        with RecordFile(log.folder / copy.name, copy.cf).open() as file:
            times = {split_versioned(key)[1] for key, _ in SstReader(file, "copy").entries(None)}
        assert times == {copy.end_version}
        assert copy.end_version > base_ts


def _unshared(log, monkeypatch):
    monkeypatch.setattr(importing, "Path", lambda _, name: log.folder.parent / "other-disk" / name)


def _of_other_cluster(log, _):
    meta = BackupMeta(cluster_id=1, start_version=5)
    (log.folder / "backupmeta").write_bytes(meta.SerializeToString())


@pytest.mark.parametrize(
    ("prepare", "reason"),
    [
        (_unshared, "does not see a new file"),
        (_of_other_cluster, "not the task's log"),
        (lambda log, _: log.start(checkpoint=10), "it is a copy"),
        (lambda log, _: log.start(security_config={"master_key_config": {}}), "is encrypted"),
        (lambda log, _: (log.folder / "v1/LOCK.WRIT").touch(), "locked by v1/LOCK.WRIT"),
        (lambda log, _: shutil.rmtree(log.folder), "no such object"),
        (lambda log, _: log.site.cluster.placement.etcd.update(feed()), ""),
        (lambda log, _: setattr(log.site.cluster.state, "version", "8.5.2"), ""),
    ],
)
def test_without_a_proof_the_table_is_written_as_transactions(
    site, log, monkeypatch, prepare, reason
):
    prepare(log, monkeypatch)
    before = log.files()
    site.assert_exact(done := site.restore())
    assert (site.ingested, log.files(), reason in done.stderr) == ([], before, True)
    assert done.document["tables"][0]["copied_to"] == ""


@pytest.mark.parametrize("number", range(3, 16))
def test_a_restore_is_resumed_after_a_kill_at_any_write(site, log, monkeypatch, number):
    store, names = BrFolder._store, []

    def store_until_killed(storage, name, fill):
        if len(names) <= number:
            store(storage, name, fill)
            names.append(name)
        if len(names) > number:
            patch.setattr(BrFolder, "delete_all", fail)
            fail()

    with monkeypatch.context() as patch:
        patch.setattr(BrFolder, "_store", store_until_killed)
        assert site.restore().code == 1
    assert not any(each.finished for each in log.records())
    log.assert_has_orders(site.restore("--resume"))
    assert len(log.records()) == len([*log.folder.glob("v1/ext_backups/*")]) == 1


@pytest.mark.parametrize("obstacle", ["store", "LOCK.WRIT", "APPEND_LOCK.WRIT"])
@pytest.mark.parametrize(
    "step", [(log_copies.RangeCopy, "finish"), (log_copies.LogRecord, "finish")]
)
def test_a_resumed_restore_says_to_try_again_while_the_log_is_unusable(
    site, log, monkeypatch, obstacle, step
):
    with monkeypatch.context() as patch:
        patch.setattr(*step, fail)
        assert site.restore().code == 1
    with monkeypatch.context() as patch:
        if obstacle == "store":
            patch.setattr(task_storage, "read_problem", lambda *_: "UNAVAILABLE")
        (lock := log.folder / "v1" / obstacle).touch()
        early = site.restore("--resume")
    assert (early.code, "try again later" in early.stderr) == (1, True), early.stderr
    assert "DROP" not in early.stderr
    assert "--overrule" not in early.stderr
    lock.unlink()
    log.assert_has_orders(site.restore("--resume"))


@pytest.mark.parametrize("way", ["drop", "overrule"])
def test_a_restore_can_be_finished_if_the_log_stays_unusable(site, log, monkeypatch, way):
    with monkeypatch.context() as patch:
        patch.setattr(log_copies.RangeCopy, "finish", fail)
        assert site.restore().code == 1
    _unshared(log, monkeypatch)
    if way == "drop":
        drop_temporary_table(site)
        done = site.restore("--resume")
        assert (done.code, done.document["tables"][0]["copied_to"]) == (0, "")
    else:
        done = site.restore("--resume", "--overrule", "log-task")
        assert (done.code, "take a full backup" in done.stderr) == (8, True)


def drop_temporary_table(site):
    (name,) = (each for each in site.tidb.tables if "_restoring_" in each[1])
    site.tidb.answer("DROP TABLE `{}`.`{}`".format(*name))


@pytest.mark.parametrize("is_noted", [True, False])
def test_a_finished_record_never_changes(site, log, monkeypatch, is_noted):
    with monkeypatch.context() as patch:
        if is_noted:
            patch.setattr(log_copies.LogRecord, "remove_lists", fail)
        else:
            finish = log_copies.LogRecord.finish
            patch.setattr(log_copies.LogRecord, "finish", lambda *given: fail(finish(*given)))
        assert site.restore().code == 1
    records = log.records()
    log.assert_has_orders(site.restore("--resume"))
    assert log.records() == records


def test_a_table_that_is_loaded_again_gets_a_new_record(site, log, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(log_copies.LogRecord, "remove_lists", fail)
        assert site.restore().code == 1
    (first,) = log.records()
    drop_temporary_table(site)
    assert site.restore("--resume").code == 0
    kept, second = log.records()
    assert (kept, second.finished, len(second.files)) == (first, True, len(first.files))
    assert second.rewritten_tables[0].upstream == site.tidb.tables["shop", "orders"]["id"]


def test_a_table_whose_files_the_log_has_lost_needs_attention(site, log, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(log_copies.LogRecord, "finish", fail)
        assert site.restore().code == 1
    next(log.folder.rglob("*_write.sst")).unlink()
    done = site.restore("--resume")
    assert (done.code, "take a full backup" in done.stderr) == (8, True)
    (record,) = log.records()
    assert (record.finished, [*record.files], [*record.rewritten_tables]) == (True, [], [])


def test_a_record_that_stays_unfinished_does_not_outweigh_the_next_backup(site, log, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(log_copies.LogRecord, "finish", fail)
        assert site.restore().code == 1
    log.start(start_ts=7)
    done = site.restore("--resume")
    assert (done.code, "take a full backup" in done.stderr) == (8, True)
    with LocalStorage(log.folder) as storage:
        (left,) = open_log(storage).restores
    assert (left.times.last, left.table_ids) == (MAX_TS, set())


def test_a_copy_of_the_log_does_without_what_a_running_restore_will_delete(site, log, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(log_copies.LogRecord, "finish", fail)
        assert site.restore().code == 1
    done = bkctl("copy", log.folder, copy := log.folder.parent / "copy")
    assert done.code == 0, done.stderr
    copied = {each.name for each in copy.rglob("sst_files/*")}
    assert site.restore("--resume").code == 0
    assert copied == {each.name for each in log.folder.rglob("sst_files/*")} != set()


def test_a_task_that_is_replaced_during_the_restore_needs_attention(site, log):
    site.after("CREATE TABLE", lambda: log.start(start_ts=7))
    done = site.restore()
    assert (done.code, "take a full backup" in done.stderr) == (8, True)


def test_a_task_that_is_stopped_during_the_restore_misses_nothing(site, log):
    site.after("CREATE TABLE", site.cluster.placement.etcd.clear)
    site.assert_exact(site.restore())
    assert log.records()[0].finished


def test_the_locks_of_others_are_awaited_and_never_removed(tmp_path, monkeypatch):
    spec = parse_storage(str(tmp_path))
    storage, waits = migrations.open_log(spec), []
    meta = {"locked_at": "2001-01-01T00:00:00Z", "locker_host": "a", "locker_pid": 1, "txn_id": ""}
    meta |= {"owner_id": "br", "lock_type": "migration-append", "hint": "AppendMigration"}
    for name in ("v1/LOCK.READ.1", "v1/APPEND_LOCK.WRIT"):
        storage.write(name, json.dumps(meta).encode())
    storage.write("v1/LOCK.READ.2", json.dumps(meta | {"hint": migrations._HINT}).encode())
    storage.write("v1/migrations/00000041_0.mgrt", b"")
    with monkeypatch.context() as patch:
        patch.setattr(migrations, "_PATIENCE_SECONDS", -1)
        with pytest.raises(StorageError, match=r"locked by v1/APPEND_LOCK\.WRIT"):
            migrations.name_restore(spec, "a", "me", waits.append)
    for _ in range(2):
        migrations.name_restore(spec, "a", "me", lambda _: storage.delete("v1/APPEND_LOCK.WRIT"))
    assert [each.name[:22] for each in storage.list()] == [
        "v1/LOCK.READ.1",
        "v1/migrations/00000041",
        "v1/migrations/00000042",
    ]


@pytest.mark.parametrize(
    ("named", "expected"),
    [
        (
            "s3://backups/a?endpoint=http://main/&access-key=k&retain=1d",
            ["s3://logs/pitr?access-key=k&endpoint=http://main/&sse=AES256"],
        ),
        ("s3://logs/pitr?endpoint=http://replica", []),
        ("gcs://logs/pitr?endpoint=http://main", []),
    ],
)
def test_a_bucket_is_reached_only_as_the_user_has_said(named, expected):
    settings = {"endpoint": "http://main", "bucket": "logs", "prefix": "pitr/", "sse": "AES256"}
    task = TaskInfo("pitr", 5, "s3", tuple(settings.items()))
    finder = TaskStorageFinder(None, task, [parse_storage(named)], "", None, is_dry_run=True)
    assert [*finder._candidates()] == [*map(parse_storage, expected)]


def test_a_log_in_a_bucket_gets_the_files(site, log):
    with s3_server() as endpoint:
        urls = [url_of("s3", endpoint, prefix, "") for prefix in ("backups", "pitr")]
        for url, folder in zip(urls, (site.made.repository, log.folder), strict=True):
            with open_backend(parse_storage(url)) as storage:
                for file in filter(Path.is_file, folder.rglob("*")):
                    storage.write(str(file.relative_to(folder)), file.read_bytes())
        place = {"s3": {"endpoint": endpoint, "bucket": "bucket", "prefix": "pitr"}}
        info = StreamBackupTaskInfo(storage=place, start_ts=5)
        site.cluster.placement.etcd[INFO] = info.SerializeToString()
        site.made = site.made._replace(repository=urls[0])
        done = site.restore()
        with open_backend(parse_storage(urls[1])) as storage:
            copy = migrations.open_log(parse_storage(str(log.folder)))
            for each in storage.list():
                copy.write(each.name, storage.read(each.name))
    log.assert_has_orders(done)


def test_a_restore_with_a_key_copies_no_plaintext(site, log, tmp_path):
    (key := tmp_path / "key").write_text("0123456789abcdef" * 4)
    key.chmod(0o600)
    before = log.files()
    done = site.restore("--crypter.method", "aes256-ctr", "--crypter.key-file", key, "--dry-run")
    assert "backup all, which is not encrypted" in done.stderr + done.stdout
    assert (done.document["tables"][0]["written_for"], log.files()) == ([LABEL], before)
