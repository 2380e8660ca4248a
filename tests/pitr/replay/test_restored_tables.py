"""The files that a restore has copied into the log are read as its tables' first rows."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.proto.log_backup_pb2 import IngestedSSTs
from bkctl.errors import DamagedBackupError
from bkctl.history.sources.log import log_history
from bkctl.mvcc.format.keys import versioned_key
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.damage import LogSalvage
from bkctl.pitr.replay import ingested_files, sst_files
from bkctl.pitr.replay.backup import ReplayRequest, replaying, select_keys
from bkctl.pitr.replay.evidence.witnesses import Witness
from bkctl.repository.read.chain_reader import BackupChoice, open_chain
from bkctl.storage.local import LocalStorage
from bkctl.storage.scratch import scratch_cipher
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.tidb.schema.restore_marks import LoadedTables
from bkctl.tidb.tablecodec import TablePart
from tests.support.br.archives import BrArchive
from tests.support.br.log_migrations import compact, migrate, point_restore, restore
from tests.support.br.table_backups import CREATE_TABLE, ddl_job, row_key
from tests.support.console import bkctl
from tests.support.handmade_backups import put
from tests.support.pitr import scenes
from tests.support.pitr.scenes import BARE, EMPTY, END_TS, FULL, NEW, PLAIN, Scene
from tests.tidb.made import column, row_v2

START, END, SHIFT = 12, 30, 3
LONG = b"long" * 100
RESTORED = {1: b"new", 2: b"new", 3: LONG, 4: b"new", 5: LONG}
ROWS = TablePart(NEW)
KEY, OTHER_KEY = Cipher("aes256-ctr", b"k" * 32), b"o" * 32
LOADED = "br restore loaded table `shop`.`new`"


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    found = Scene(tmp_path)
    found.create("/*from(br)*/CREATE TABLE new")
    return found


def ingest(
    scene: Scene,
    start: int = START,
    end: int = END,
    *,
    handles: tuple[tuple[int, ...], ...] = ((1, 2, 3), (4, 5)),
    table_id: int = NEW,
    shift: int = SHIFT,
    ts: int = 3,
    uuid: int = 1,
) -> Path:
    """Record a restore of rows with the commit time `ts`, with files for each group of handles."""
    backup = BrArchive(scene.folder / f"restored-{start}")
    for group in handles:
        keys = {row_key(table_id - shift, n): RESTORED[n] for n in group}
        bounds = min(keys), max(keys) + b"\0"
        writes = [put(key, ts, None if v == LONG else v, ts - 1) for key, v in keys.items()]
        backup.add("write", writes, bounds)
        if values := [(versioned_key(key, ts - 1), v) for key, v in keys.items() if v == LONG]:
            backup.add("default", values, bounds)
    return restore(scene.log.folder, start, end, [table_id], uuid, backup, shift)


def rows(scene: Scene, at: int = END_TS, base: str = "base") -> dict[int, bytes]:
    """Return the rows of the table `new` by handle, from a replay that must have no doubt."""
    repository = StorageSpec("local", str(scene.folder / "repo"))
    choice, log = BackupChoice(repository, base, at), scene.log.finish(END_TS)
    opened = open_log(LocalStorage(log), spec=StorageSpec("local", str(log)))
    with (
        replaying(ReplayRequest(choice, select_keys(None), jobs=2), opened, scene.cluster) as done,
        open_storage(done.storage) as storage,
    ):
        assert not [*done.gaps, *done.warnings, *choice.gate.verdict.notices]
        found = list(open_chain(storage, done.name).scan(ROWS.prefix, ROWS.end))
    assert all(each.commit_ts <= at for each in found)
    return {each.key[-1]: each.value for each in found}


def change(scene: Scene) -> dict[int, bytes]:
    """Update, delete and insert rows, and return the result."""
    scene.write(NEW, 3, 40)
    scene.delete(NEW, 4, 41)
    scene.write(NEW, 6, 42)
    return {1: b"new", 2: b"new", 3: b"new", 5: LONG, 6: b"new"}


def files_of(record: Path, family: str) -> list[Path]:
    return sorted(record.parent.glob(f"sst_files/*/*_{family}.sst"))


@pytest.mark.thorough
@pytest.mark.parametrize("shift", [0, SHIFT])
@pytest.mark.parametrize("ts", [3, 20, 50, 5000])
def test_later_writes_win_whatever_the_times_in_the_files(scene, shift, ts):
    ingest(scene, shift=shift, ts=ts)
    changed = change(scene)
    assert (rows(scene, END), rows(scene)) == (RESTORED, changed)


def test_workers_read_the_files_by_key_range(scene, monkeypatch):
    monkeypatch.setattr(ingested_files, "_JOB_BYTES", 1)
    ingest(scene)
    changed = change(scene)
    assert rows(scene) == changed


@pytest.mark.parametrize("is_secret", [False, True])
def test_large_tables_take_no_temporary_space(scene, monkeypatch, is_secret):
    monkeypatch.setattr(ingested_files, "_MOST_KEPT_BYTES", 0)
    monkeypatch.setattr(sst_files, "_FILE_BYTES", 40)
    monkeypatch.setattr(
        "bkctl.pitr.replay.backup.scratch_cipher", lambda _: scratch_cipher(is_secret)
    )
    record, changed = ingest(scene), change(scene)
    assert rows(scene) == changed
    choice = BackupChoice(StorageSpec("local", str(scene.folder / "repo")), "base")
    log = open_log(LocalStorage(scene.log.folder), spec=StorageSpec("local", str(scene.log.folder)))
    with (
        replaying(ReplayRequest(choice, select_keys(None)), log) as done,
        open_storage(done.storage) as storage,
    ):
        chain = open_chain(storage, done.name)
        own = [each.name for each in chain.newest[1].files if ROWS.prefix <= each.start_key]
        assert len(own) > 2
        assert not any(any(Path(done.storage.overlay, name).read_bytes()) for name in own)
        ingested_files._remade.clear()
        files_of(record, "write")[0].unlink()
        with pytest.raises(DamagedBackupError, match="is missing"):
            list(chain.pairs(ROWS.prefix, ROWS.end))


def test_a_file_can_have_its_long_values_in_several_files(scene):
    backup, keys = BrArchive(scene.folder / "restored"), [row_key(NEW, n) for n in (1, 2)]
    backup.add("write", [put(key, 3, None, 2) for key in keys], (keys[0], keys[1] + b"\0"))
    for key in reversed(keys):
        backup.add("default", [(versioned_key(key, 2), LONG)], (key, key + b"\0"))
    restore(scene.log.folder, START, END, [NEW], backup=backup)
    assert rows(scene) == {1: LONG, 2: LONG}


def test_a_compacted_log_gives_the_same_rows(scene):
    ingest(scene)
    changed = change(scene)
    compact(scene.log.finish(END_TS), 0, END_TS)
    migrate(scene.log.folder)
    assert rows(scene) == changed


@pytest.mark.parametrize(("end", "at"), [(0, END_TS), (END, END - 1)])
def test_an_unfinished_restore_is_a_gap(scene, end, at):
    ingest(scene, end=end)
    assert LOADED in scene.gaps(at)


def test_the_runs_of_a_resumed_restore_count_together(scene):
    ingest(scene, end=0, handles=((1, 2), (3, 4)))
    ingest(scene, 20, handles=((2, 3), (4, 5)))
    assert rows(scene) == RESTORED


def test_the_end_of_another_restore_finishes_nothing(scene):
    ingest(scene, end=0, handles=((1, 2),))
    ingest(scene, 20, handles=((4, 5),), uuid=2)
    assert LOADED in scene.gaps()


def test_a_point_restore_stays_a_gap(scene):
    ingest(scene)
    point_restore(scene.log.folder, START - 1, 50, [NEW])
    assert "loaded table `shop`.`new`" in scene.gaps()


def test_a_point_restore_without_its_list_stays_a_gap(scene):
    ingest(scene)
    query = "CREATE DATABASE `__TiDB_BR_Temporary_Log_Restore_Checkpoint_1`"
    scene.log.job(2, {"type": 1, "state": 6, "start_ts": END + 1, "query": query}, END + 2)
    assert LOADED in scene.gaps()


@pytest.mark.parametrize("replayed_at", [3, 7])
@pytest.mark.parametrize("table_id", [NEW, 21], ids=["with files", "empty in the full backup"])
def test_a_point_restore_without_any_record_is_known_by_its_old_commits(
    scene, table_id, replayed_at
):
    scene.log.job(2, ddl_job(CREATE_TABLE, 21, 21, 13) | {"query": "/*from(br)*/"}, 16)
    ingest(scene, table_id=table_id)
    scene.write(NEW, 1, replayed_at)
    assert LOADED in scene.gaps()


@pytest.mark.parametrize(("table_id", "written_at"), [(PLAIN, 0), (BARE, 11)])
def test_files_that_were_ingested_beside_older_rows_are_a_gap(tmp_path, table_id, written_at):
    scene = Scene(tmp_path)
    if written_at:
        scene.delete(table_id, 1, written_at)
    ingest(scene, table_id=table_id)
    assert "br restore loaded table" in scene.gaps()


@pytest.mark.parametrize("other_end", [END, 0])
def test_an_empty_table_needs_no_files_once_its_restore_has_finished(scene, other_end):
    scene.log.job(2, ddl_job(CREATE_TABLE, 21, 21, 13) | {"query": "/*from(br)*/"}, 16)
    ingest(scene, end=other_end, table_id=21)
    assert (LOADED in scene.gaps()) == (not other_end)


def test_a_table_under_the_temporary_name_of_bkctl_is_read(tmp_path):
    scene = Scene(tmp_path)
    scene.create("CREATE TABLE `new_restoring_abcdef_1`")
    assert "bkctl restore --tidb loaded" in scene.gaps()
    restore(scene.log.folder, 18, 0, [], uuid=2)
    assert "bkctl restore --tidb loaded" in scene.gaps()
    ingest(scene, 20, shift=0)
    assert rows(scene) == RESTORED


def test_the_cluster_shows_no_loss(scene):
    ingest(scene, ts=20)
    key = row_key(NEW, 1)
    scene.cluster = Witness(
        "the cluster",
        lambda keys, ts: iter([(key, 20)] * (keys.start_key == ROWS.prefix and ts < 20)),
    )
    assert rows(scene) == RESTORED


def test_the_files_have_the_old_values_and_no_changes(scene):
    ingest(scene)
    change(scene)
    log = open_log(LocalStorage(scene.log.finish(END_TS)))
    for start_ts in (11, 35):
        with log_history(LocalStorage(scene.folder / "repo"), log, start_ts, None) as history:
            found = [(e.key[-1], e.before, e.doubt) for e in history.changed(ROWS.prefix, ROWS.end)]
            assert found == [(3, LONG, ""), (4, b"new", ""), (6, None, "")]
            assert not history.ingested(NEW)
            pairs = history.pairs_at(35, ROWS.prefix, ROWS.end)
            assert {key[-1]: value for key, value in pairs} == RESTORED


@pytest.mark.parametrize(("start_ts", "code"), [(11, 8), (END, 0)])
def test_a_listing_says_that_it_lacks_the_restored_rows(scene, start_ts, code):
    ingest(scene)
    source = "--storage", scene.folder / "repo", "--log", scene.log.finish(END_TS)
    done = bkctl("changes", "--filter", "shop.new", "--start-ts", start_ts, *source)
    assert (done.code, "a restore loaded it" in done.stderr) == (code, bool(code)), done.stderr


def encrypt(record: Path, log: Path) -> None:
    """Encrypt a restore's files with `KEY`, and name them as bkctl does."""
    run = IngestedSSTs.FromString(record.read_bytes())
    run_folder = record.parent.relative_to(log)
    for file in run.files:
        file.cipher_iv, context = KEY.begin_file()
        stored = context.update((log / file.name).read_bytes())
        (log / file.name).unlink()
        file.name = f"{run_folder}/sst_files/1_key-{KEY.check_value}_{Path(file.name).name}"
        file.sha256 = hashlib.sha256(stored).digest()
        (log / file.name).write_bytes(stored)
    record.write_bytes(run.SerializeToString())


def keys_in(folder: Path, *keys: bytes) -> list[object]:
    options: list[object] = ["--crypter.method", "aes256-ctr"] if keys else []
    for number, key in enumerate(keys):
        (file := folder / f"{number}.key").write_text(key.hex())
        file.chmod(0o600)
        options += "--crypter.key-file", file
    return options


@pytest.fixture
def loaded(tmp_path, monkeypatch):
    """Return a restore's record, and the options for its log, in which two rows change at 51."""
    plain = scenes.definition
    columns = {"cols": [column(1, "v") | {"state": 5}], "index_info": None}
    monkeypatch.setattr(scenes, "definition", lambda id: plain(id) | columns)
    scene, keys = Scene(tmp_path), [row_key(NEW, n) for n in (1, 2, 3)]
    scene.create("CREATE TABLE `new_restoring_abcdef_1`")
    files = BrArchive(tmp_path / "restored")
    writes = [put(key, 21, row_v2({1: b"loaded%d" % key[-1]}), 21) for key in keys]
    files.add("write", writes, (keys[0], keys[-1] + b"\0"))
    record = restore(scene.log.folder, 20, END, [NEW], backup=files)
    scene.log.put(*LoadedTables(32, 4, (NEW,), is_finished=True).pair, 32, 33)
    scene.log.put(keys[0], row_v2({1: b"wrong"}), 50, 51)
    scene.log.delete(keys[1], 50, 51)
    return record, ("--storage", tmp_path / "repo", "--log", scene.log.finish(END_TS))


@pytest.mark.parametrize(
    "command",
    [
        ("undo", "--filter", "shop.new", "--txn", 50),
        ("changes", "--filter", "shop.new", "--start-ts", 45, "--format", "jsonl"),
        ("export", "--filter", "shop.new", "--at", 45, "--format", "csv", "--to", "out"),
    ],
    ids=lambda command: command[0],
)
def test_encrypted_files_are_read_with_any_of_the_keys(loaded, tmp_path, monkeypatch, command):
    monkeypatch.chdir(tmp_path)
    record, source = loaded
    encrypt(record, source[-1])
    for keys in ((), (OTHER_KEY,)):
        done = bkctl(*command, *source, *keys_in(tmp_path, *keys))
        assert (done.code, KEY.check_value in done.stderr) == (2, True), done.stderr
    done = bkctl(*command, *source, *keys_in(tmp_path, OTHER_KEY, KEY.key))
    assert done.code == 0, done.stderr
    assert "loaded1" in done.stdout + "".join(e.read_text() for e in tmp_path.glob("out/*.csv"))


def test_encrypted_files_are_copied_and_hashed_without_the_key(loaded, tmp_path):
    record, (*_, log) = loaded
    encrypt(record, log)
    assert bkctl("copy", log, tmp_path / "copy").code == 0
    (file,) = (tmp_path / "copy").rglob("*.sst")
    verify = "verify", "--log", file.parents[4], "--level"
    for level, code in (("sha256", 0), ("deep", 2)):
        done = bkctl(*verify, level)
        assert (done.code, KEY.check_value in done.stdout + done.stderr) == (code, True)
    assert bkctl(*verify, "deep", *keys_in(tmp_path, KEY.key)).code == 0
    file.write_bytes(file.read_bytes()[::-1])
    assert bkctl(*verify, "sha256").code == 5
    assert bkctl(*verify, "deep", *keys_in(tmp_path, KEY.key)).code == 5


def test_workers_read_encrypted_files_again(loaded, tmp_path, monkeypatch):
    monkeypatch.setattr(ingested_files, "_MOST_KEPT_BYTES", 0)
    record, source = loaded
    encrypt(record, source[-1])
    export = "--filter", "shop.new", "--format", "csv", "--to", tmp_path / "out", "--jobs", 2
    done = bkctl("export", *export, *source, *keys_in(tmp_path, KEY.key))
    assert done.code == 0, done.stderr
    assert "loaded3" in "".join(each.read_text() for each in tmp_path.glob("out/*.csv"))


def test_an_iv_does_not_make_a_file_of_br_encrypted(scene):
    run = IngestedSSTs.FromString((record := ingest(scene)).read_bytes())
    for file in run.files:
        file.cipher_iv = bytes(range(16))
    record.write_bytes(run.SerializeToString())
    assert rows(scene) == RESTORED


@pytest.mark.parametrize("selection", [("--txn", 50), ("--start-ts", 45, "--end-ts", 60)])
def test_an_undo_returns_to_the_rows_that_bkctl_has_ingested(loaded, selection):
    done = bkctl("undo", "--filter", "shop.new", *selection, *loaded[1])
    assert (done.code, "warning" in done.stderr) == (0, False), done.stderr
    assert [f"'loaded{n}'" in done.stdout for n in (1, 2, 3)] == [True, True, False]


def later(scene: Scene, name: str, end_ts: int, handles: dict[int, int]) -> None:
    own = {FULL: {1: 2, 2: 2, 50: 12}, PLAIN: {1: 2, 2: 2}, NEW: handles}
    scene.backup(name, end_ts, own, (FULL, PLAIN, EMPTY, BARE, NEW))


def test_a_later_backup_shows_a_loss_only_if_there_is_one(scene):
    ingest(scene, handles=((1, 2), (4,)), ts=11)
    scene.delete(NEW, 4, 41)
    later(scene, "during", 20, {1: 11})
    later(scene, "after", 60, {1: 11, 2: 11})
    assert rows(scene, 60) == rows(scene, 60, "during") == {1: b"new", 2: b"new"}
    source = "--storage", scene.folder / "repo", "--log", scene.log.folder
    done = bkctl("verify", "--all", *source)
    assert done.code == 0, done.stdout + done.stderr
    later(scene, "last", 80, {1: 11, 2: 11, 7: 70})
    assert "the later backup last has rows" in scene.gaps(80)


def test_two_backups_during_a_load_of_bkctl_show_no_loss(tmp_path, monkeypatch):
    monkeypatch.setitem(scenes.NAMES, NEW, "new_restoring_abcdef_1")
    scene = Scene(tmp_path)
    scene.create("CREATE TABLE `new_restoring_abcdef_1`")
    restore(scene.log.folder, 20, 0, [])
    later(scene, "during", 40, {1: 25})
    later(scene, "later", 60, {1: 25, 2: 50})
    source = "--storage", tmp_path / "repo", "--log", scene.log.finish(END_TS)
    done = bkctl("verify", "--all", *source)
    assert done.code == 0, done.stdout + done.stderr


@pytest.mark.thorough
@pytest.mark.parametrize("family", ["write", "default"])
@pytest.mark.parametrize("damage", ["missing", "flipped", "swapped"])
def test_a_damaged_file_is_never_delivered(scene, family, damage):
    first, second = files_of(ingest(scene), family)
    data = first.read_bytes()
    first.write_bytes(
        second.read_bytes() if damage == "swapped" else bytes([data[0] ^ 1]) + data[1:]
    )
    if damage == "missing":
        first.unlink()
    with pytest.raises(DamagedBackupError, match=first.name):
        rows(scene)
    scene.gaps(salvage=LogSalvage())
    assert row_key(NEW, 3) in scene.uncertain
    assert row_key(FULL, 1) not in scene.uncertain
    done = bkctl("verify", "--log", scene.log.folder)
    assert (done.code, first.name in done.stdout + done.stderr) == (5, True)


@pytest.mark.parametrize("damage", ["bounds", "old ID", "new ID", "tag"])
def test_a_corrupt_record_gives_no_wrong_rows(scene, damage):
    record = ingest(scene)
    run = IngestedSSTs.FromString(record.read_bytes())
    if damage == "bounds":
        run.files[0].end_key = row_key(NEW - SHIFT, 2)
    run.rewritten_tables[0].ancestor_upstream += damage == "old ID"
    run.rewritten_tables[0].upstream += damage == "new ID"
    data = bytearray(run.SerializeToString())
    if damage == "tag":
        data[2 + data[1]] |= 0x20
    record.write_bytes(data)
    if damage == "new ID":
        assert LOADED in scene.gaps()
    else:
        with pytest.raises(DamagedBackupError):
            rows(scene)


def test_a_truncation_may_remove_the_files_of_an_older_restore(scene):
    for each in files_of(ingest(scene, 6, 8, table_id=PLAIN, uuid=2), "*"):
        each.unlink()
    ingest(scene)
    (scene.log.finish(END_TS) / "v1_stream_trancate_safepoint.txt").write_text("9")
    assert rows(scene) == RESTORED
    assert bkctl("verify", "--log", scene.log.folder, "--level", "deep").code == 0


def test_a_copy_of_the_log_has_the_files(scene):
    record = ingest(scene)
    log = scene.log.finish(END_TS)
    done = bkctl("copy", log, scene.folder / "copy")
    assert done.code == 0, done.stderr
    for each in files_of(record, "*"):
        [copied] = (scene.folder / "copy").rglob(each.name)
        assert copied.read_bytes() == each.read_bytes()
