"""Put each kind of finding into a `Scene`."""

from __future__ import annotations

import json
import shutil

from bkctl.codec.encryption.cipher import Cipher
from bkctl.repository.backup_dir import report_file
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report_confirmation import Confirmation
from bkctl.repository.backup_dir.sealed_claim import open_claim
from bkctl.repository.catalog.checks import CheckRecords, FindingKind, OpenFinding
from bkctl.repository.catalog.listing import read_catalog
from bkctl.source.outcome import CLOCK_IS_BEHIND
from bkctl.storage.base import DeniedError
from bkctl.storage.local import LocalStorage
from bkctl.tidb.tablecodec import string_key
from examples.tikv_store import CLUSTER_ID, TikvStore
from tests.support.console import bkctl
from tests.support.earlier_format import without_hmac
from tests.support.real_stores import real_backups
from tests.support.stored_report import sealed
from tests.tidb.made import number, row_key, table_info
from tests.verdict.scene import Scene

_KEY = b"\x11" * 32


def _record(scene: Scene, finding: OpenFinding) -> None:
    scene.backups()
    storage = LocalStorage(scene.repo)
    CheckRecords(storage).update(read_catalog(storage).chains.find("night").subject, [finding])


def _change_report(scene: Scene, name: str, **fields: object) -> None:
    path = scene.repo / name / "report.json"
    path.write_text(sealed(json.loads(path.read_text()) | fields))
    shutil.rmtree(scene.repo / ".bkctl-cache", ignore_errors=True)


def _drop_recovery_point(scene: Scene, name: str, **fields: object) -> None:
    covered = json.loads((scene.repo / name / "report.json").read_text())["covered"]
    without = [each | {"through": 0} for each in covered]
    _change_report(scene, name, complete_through=0, covered=without, **fields)


def _deny(scene: Scene, owner: type, method: str, is_denied) -> None:
    original = getattr(owner, method)

    def denying(self, *arguments):
        if is_denied(self, *arguments):
            raise DeniedError("access is denied")
        return original(self, *arguments)

    scene.monkeypatch.setattr(owner, method, denying)
    shutil.rmtree(scene.repo / ".bkctl-cache", ignore_errors=True)


def healthy(scene: Scene) -> None:
    scene.backups()


def unfinished_import(scene: Scene) -> None:
    scene.backups()  # The scene has the job.


def wrong_data(scene: Scene) -> None:
    _record(scene, OpenFinding(FindingKind.STORE, "a key differs"))


def undecided_difference(scene: Scene) -> None:
    _record(scene, OpenFinding(FindingKind.STORE, "a key may differ", is_undecided=True))


def chain_differed(scene: Scene) -> None:
    scene.backups()
    scene.back_up("later", scene.after + 10, "--incremental")
    _change_report(scene, "later", confirmation=Confirmation(doubts_bases=True).to_json_dict())
    scene.backup = ("night",)


def unreadable_findings(scene: Scene) -> None:
    wrong_data(scene)
    _deny(scene, CheckRecords, "_read", lambda _, name: name.endswith(".findings"))


def no_quorum(scene: Scene) -> None:
    scene.backups()
    _drop_recovery_point(scene, "night", minority=[2, 4, 6])
    scene.backup = ("night",)


def slow_clock(scene: Scene) -> None:
    scene.backups()
    _change_report(scene, "night", notes=[CLOCK_IS_BEHIND])


def no_recovery_point(scene: Scene) -> None:
    scene.backups()
    for name in "full", "night":
        _drop_recovery_point(scene, name)


def corrupt_file(scene: Scene) -> None:
    scene.backups()
    storage = LocalStorage(scene.repo)
    for name in "full", "night":
        for file in BackupDir(storage, name).read_meta().files:
            if file.start_key <= scene.key(11) < (file.end_key or b"\xff"):
                assert file.start_key > scene.key(2)
                (scene.repo / name / file.name).write_bytes(bytes(file.size))


def corrupt_schemas(scene: Scene) -> None:
    log = scene.log().without_filter()
    log.flush()
    intact = set(log.folder.rglob("*.log"))
    log.meta(b"DB:2", b"Table:900", table_info(900, "other"), scene.after + 5)
    (path,) = set(log.finish(scene.after + 50).rglob("*.log")) - intact
    path.write_bytes(bytes(path.stat().st_size))


def missing_region(scene: Scene) -> None:
    scene.backups("--allow-gaps")


def _with_key(scene: Scene) -> tuple[object, ...]:
    (path := scene.folder / "key").write_text(_KEY.hex())
    path.chmod(0o600)
    scene.source += (key := ("--crypter.key-file", path, "--crypter.method", "aes256-ctr"))
    return key


def _add_without_hmac(scene: Scene, name: str, end_ts: int, *options: object) -> None:
    """Add a backup with plaintext metadata, as 0.23 wrote it, from another repository."""
    with without_hmac():
        folder = scene.back_up(name, end_ts, *options, repo=scene.folder / f"{name}-{end_ts}")
    if options:
        claim = open_claim((folder / "backup.lock").read_bytes(), name, Cipher("aes256-ctr", _KEY))
        plain = {k: v for k, v in json.loads(claim).items() if k != "run_id"}
        (folder / "backup.lock").write_text(json.dumps(plain))
    shutil.move(folder, scene.repo / name)


def not_adopted(scene: Scene) -> None:
    scene.back_up("full", scene.before, *(key := _with_key(scene)))
    _add_without_hmac(scene, "night", scene.after, *key)
    scene.backup = ("night",)


def planted_plaintext(scene: Scene) -> None:
    scene.back_up("full", scene.before, *_with_key(scene))
    _add_without_hmac(scene, "night", scene.after)
    scene.backup = ("night",)


def changed_since_adoption(scene: Scene) -> None:
    not_adopted(scene)
    assert bkctl("verify", "night", "--adopt", *scene.source).code == 0
    shutil.rmtree(scene.repo / "night")
    _add_without_hmac(scene, "night", scene.after + 1, *scene.source[2:])


def lost_report(scene: Scene) -> None:
    scene.backups(*_with_key(scene))
    (scene.repo / "night" / "backupmeta.report").unlink()


def newer_is_corrupt(scene: Scene) -> None:
    scene.backups()
    (scene.back_up("newer", scene.after + 10) / "backupmeta").write_bytes(b"corrupt")


def newer_is_not_adopted(scene: Scene) -> None:
    scene.backups(*(key := _with_key(scene)))
    _add_without_hmac(scene, "newer", scene.after + 10, *key)


def newer_is_encrypted(scene: Scene) -> None:
    scene.backups()
    shutil.copytree(real_backups() / "encrypted", scene.repo / "newer", copy_function=shutil.copy)


def newer_is_denied(scene: Scene) -> None:
    scene.backups()
    scene.back_up("newer", scene.after + 10)
    _deny(scene, LocalStorage, "open", lambda _, name: name.startswith("newer/"))


def recent_clone(scene: Scene) -> None:
    with TikvStore(clone := scene.folder / "clone", cluster_id=CLUSTER_ID + 1) as store:
        store.set_regions([(2, b"", b"", 3)])
    words = "--db", clone, "--storage", scene.repo, "--end-ts", scene.before + 5
    scene.backups()
    assert bkctl("backup", *words, "--gc-safe-point", 1).code == 0
    CheckRecords(LocalStorage(scene.repo)).add_clones([str(CLUSTER_ID + 1)])


def unknown_format(scene: Scene) -> None:
    scene.backups()
    with scene.monkeypatch.context() as later:
        later.setattr(report_file, "FORMAT", 99)
        later.setattr(report_file, "_MIN_FORMAT", 99)
        scene.back_up("newer", scene.after + 10)
    shutil.rmtree(scene.repo / ".bkctl-cache", ignore_errors=True)


def healthy_log(scene: Scene) -> None:
    scene.log().without_filter().finish(scene.after + 50)


def log_lacks_a_write(scene: Scene) -> None:
    scene.log(handles=(1,)).without_filter().finish(scene.after + 50)
    scene.back_up("later", scene.after + 40)


def log_of_unknown_scope(scene: Scene) -> None:
    log = scene.log(handles=())
    log.put(row_key(20, number(9)), b"of a system table", scene.txn, scene.txn + 1)
    log.finish(scene.after + 50)


def log_with_a_sign(scene: Scene) -> None:
    log = scene.log().without_filter()
    for ts, version in (scene.before + 2, b"7"), (scene.before + 4, b"9"):
        log.put(string_key(b"SchemaVersionKey"), version, ts - 1, ts)
    log.finish(scene.after + 50)


def log_after_missing_writes(scene: Scene) -> None:
    healthy_log(scene)
    _drop_recovery_point(scene, "full")


def healthy_store(scene: Scene) -> None:
    scene.source = "--db", scene.store


def store_without_a_region(scene: Scene) -> None:
    scene.source = "--db", scene.store
