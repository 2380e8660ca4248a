"""Large reports stay readable, and the choice of a backup needs only their heads."""

import json
import random
from contextlib import suppress

import pytest
from msgspec.structs import replace

from bkctl.backup.publish.br_schemas import describe_tables
from bkctl.errors import CorruptionError, ReadError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report_replica import ReplicaNote
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.repository.catalog.listing import Catalog, read_catalog, read_catalog_for
from bkctl.storage.local import LocalStorage
from examples.make_store import END_TS, MID_TS, make_store
from tests.support.console import bkctl
from tests.support.take_backup import backup
from tests.system.compatibility.stored import RELEASES, Stored

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.fixture
def storage(tmp_path):
    """Return a repository with two full backups, whose reports have many replicas."""
    make_store(tmp_path / "store", 20, 1)
    with LocalStorage(tmp_path / "backups") as storage:
        for name, ts in (("old", MID_TS), ("new", END_TS)):
            backup(tmp_path / "store", tmp_path / "backups", end_ts=ts, name=name)
            replicas = tuple(ReplicaNote(n, "complete") for n in range(600))
            report = replace(BackupDir(storage, name).read_report(), replicas=replicas)
            storage.write(f"{name}/report.json", report.to_json())
            assert (
                json.loads(report.to_json()).items()
                >= json.loads(json.dumps(report.to_json_dict())).items()
            )
        yield storage


def test_an_earlier_releases_list_of_a_stores_files_is_skipped(storage):
    report = BackupDir(storage, "new").read_report()
    document = report.to_json_dict()
    document["lineages"][0]["files"] = list(range(10**7, 10**7 + 400_000))
    storage.write("new/report.json", json.dumps(document, indent=2).encode())
    document["lineages"][0]["files"] = []
    assert BackupDir(storage, "new").read_report().to_json_dict() == document
    assert bkctl("verify", "--storage", storage.url).code == 0


def test_a_report_that_cannot_be_read_is_not_published(storage):
    report, new = BackupDir(storage, "new").read_report(), BackupDir(storage, "next")
    with pytest.raises(CorruptionError, match="to be written"):
        new.publish(BackupMeta(1, "", (), 0, END_TS), replace(report, notes=("x" * (3 << 20),)))
    assert not new.is_complete()


def test_only_the_chosen_backup_is_read_in_full(storage):
    new, old = read_catalog_for(storage, Catalog.resolve).backups
    full = read_catalog(storage).backups
    assert (new, old.is_brief, old.created) == (full[0], True, full[1].created)
    assert old.facts == replace(full[1].facts, layout="", least_br="", api_version=None)
    storage.write("new/backupmeta", storage.read("new/backupmeta") + b"\xff")
    catalog = read_catalog_for(storage, Catalog.resolve)
    assert catalog.resolve() == [full[1]]
    assert [each.values["backup"] for each in catalog.skipped(full[1])] == ["new"]


@pytest.mark.thorough
def test_a_flipped_bit_is_reported_or_changes_nothing(storage):
    folder, draw = BackupDir(storage, "new"), random.Random(1)
    data = replace(folder.read_report(), replicas=()).to_json()
    storage.write("new/report.json", data)
    report, head = folder.read_report(), folder.read_report_head(len(data))
    for at in [*draw.sample(range(len(data)), 150), *range(len(data) - 90, len(data))]:
        flipped = bytes([data[at] ^ 1 << draw.randrange(8)])
        storage.write("new/report.json", data[:at] + flipped + data[at + 1 :])
        assert folder.read_report_head(len(data)) in (None, head)
        with suppress(CorruptionError):
            assert folder.read_report() == report


@pytest.mark.thorough
@pytest.mark.parametrize("file", ["backupmeta", "report.json", "backupmeta.schema.*1"])
def test_prune_checks_the_metadata_of_every_backup_that_it_keeps(tmp_path, monkeypatch, file):
    monkeypatch.setitem(describe_tables.__kwdefaults__, "limit", 100)
    stored, repository = Stored(RELEASES[0], tmp_path), tmp_path / "repo"
    replicas = tuple(ReplicaNote(n, "complete") for n in range(600))
    for name in ("first", "second", "third"):
        assert stored.backup(repository, name, name).code == 0
        with LocalStorage(repository) as storage:
            report = replace(BackupDir(storage, name).read_report(), replicas=replicas)
            storage.write(f"{name}/report.json", report.to_json())
    path = min(repository.glob(f"second/{file}"))
    path.write_bytes(path.read_bytes()[:-5])
    done = bkctl("prune", "--storage", repository, "--keep-last", 2)
    assert (repository / "first/backupmeta").exists(), done.stdout
    assert done.code in (0, 5), done.stderr


def test_an_unreadable_schema_file_does_not_stop_prune(tmp_path, monkeypatch):
    def failing(self, name, plain=LocalStorage.open):
        if name.startswith("third/backupmeta.schema."):
            raise ReadError(f"{name}: Input/output error")
        return plain(self, name)

    monkeypatch.setitem(describe_tables.__kwdefaults__, "limit", 100)
    monkeypatch.setattr("bkctl.repository.catalog.cache._MIN_METADATA_BYTES", 0)
    stored, repository = Stored(RELEASES[0], tmp_path), tmp_path / "repo"
    for name in ("first", "second", "third"):
        assert stored.backup(repository, name, name).code == 0
    monkeypatch.setattr(LocalStorage, "open", failing)
    done = bkctl("prune", "--storage", repository, "--keep-last", 1)
    kept = {path.parent.name for path in repository.glob("*/backupmeta")}
    assert kept == {"second", "third"}, done.stdout + done.stderr
    assert "Input/output error" in done.stderr
