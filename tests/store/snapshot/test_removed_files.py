"""Stores with SST files that their MANIFEST does not list, with and without a loss of data."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace
from rocksdict import Options, Rdict

from bkctl.errors import AccessError, CorruptionError, StoreReadError
from bkctl.keys import KeyRange, KeySet
from bkctl.raft.replayed_store import RaftSource
from bkctl.source.dispatch.local_executor import check_store
from bkctl.store.datadir.damage import DATA_END, DATA_START
from bkctl.store.db.open_database import open_database
from bkctl.store.format.manifest import LiveFile
from bkctl.store.open_store import SourceOptions
from tests.store.at_rest import encrypt_store
from tests.store.encrypted import Records, options_of, records_of
from tests.support import unlisted_files as unlist
from tests.support.store.damaged_manifests import flip
from tests.support.store.damaged_tails import make_store

pytestmark = pytest.mark.usefixtures("one_process")

Tool = Callable[[Path, LiveFile], None]


def real_ldb(db_dir: Path, file: LiveFile) -> None:
    if not shutil.which("ldb"):
        pytest.skip("RocksDB's ldb is not installed")
    options = [f"--db={db_dir}", "--try_load_options=false"]
    subprocess.run(["ldb", *options, "unsafe_remove_sst_file", str(file.number)], check=True)


def examine(options: SourceOptions) -> tuple[Records, list[tuple[bytes, bytes]]]:
    """Return the records and the uncertain key ranges that a backup would find."""
    with RaftSource(options) as source:
        check_store(source)
        database = open_database(source.db_dir, source.path)
        try:
            return records_of(database), [(e.lower, e.upper) for e in source.damage.uncertain]
        finally:
            database.close()


def store_with(root: Path, kind: str = "plain") -> tuple[Path, LiveFile, LiveFile]:
    """Return the RocksDB directory of a new store, its older file and its newer file."""
    db_dir = make_store(root, kind).parent
    older, newer = sorted(unlist.live_files(db_dir), key=lambda file: file.number)
    return db_dir, older, newer


@pytest.mark.parametrize(
    ("tool", "kind"),
    [(unlist.by_hand, "plain"), (unlist.like_ldb, "ingested"), (real_ldb, "plain")],
)
def test_removed_files_are_refused_or_read(tmp_path: Path, tool: Tool, kind: str) -> None:
    db_dir, older, newer = store_with(tmp_path, kind)
    options = SourceOptions(tmp_path)
    truth, _ = examine(options)
    spans = []
    for file in (newer, older):
        tool(db_dir, file)
        spans.append((file.smallest_key, file.largest_key + b"\0"))
        with pytest.raises(CorruptionError, match="a repair tool has removed this file"):
            examine(replace(options, point_in_time=True))
        records, uncertain = examine(replace(options, salvages=True))
        assert (records, sorted(uncertain)) == (truth, sorted(spans))


@pytest.mark.parametrize("tool", [unlist.by_hand, unlist.like_ldb])
def test_the_keys_of_a_removed_file_that_is_gone_are_lost(tmp_path: Path, tool: Tool) -> None:
    db_dir, _, file = store_with(tmp_path)
    tool(db_dir, file)
    (db_dir / file.name).unlink()
    with pytest.raises(CorruptionError, match=file.name):
        examine(SourceOptions(tmp_path))
    with RaftSource(SourceOptions(tmp_path, salvages=True)) as source:
        (lost,) = source.lost
    assert (lost.lower, lost.upper) == (file.smallest_key, file.largest_key + b"\0")
    assert "until a repair tool removed it" in lost.why


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES])
def test_an_unlisted_file_that_cannot_be_read_is_no_leftover(tmp_path, monkeypatch, code):
    db_dir, older, _ = store_with(tmp_path)
    unlist.without_trace(db_dir, older)
    real_open = os.open

    def failing(path, *args, **options):
        if str(path) == str(db_dir / older.name):
            raise OSError(code, os.strerror(code))
        return real_open(path, *args, **options)

    monkeypatch.setattr(os, "open", failing)
    with pytest.raises(StoreReadError if code == errno.EIO else AccessError, match=older.name):
        examine(SourceOptions(tmp_path))
    if code == errno.EIO:
        assert examine(SourceOptions(tmp_path, salvages=True))[1] == [(DATA_START, DATA_END)]
    else:
        with pytest.raises(AccessError):
            examine(SourceOptions(tmp_path, salvages=True))


@pytest.mark.parametrize("size", [0, 10, 100, -1])
def test_an_unfinished_unlisted_file_is_a_leftover(tmp_path, size):
    db_dir, older, _ = store_with(tmp_path)
    truth = examine(SourceOptions(tmp_path))
    (db_dir / "000900.sst").write_bytes((db_dir / older.name).read_bytes()[:size])
    assert examine(SourceOptions(tmp_path)) == truth


@pytest.mark.parametrize("cut", [1, 60])
def test_an_unlisted_file_without_a_footer_is_no_leftover_if_the_store_lacks_its_keys(
    tmp_path, cut
):
    db_dir, older, _ = store_with(tmp_path)
    unlist.without_trace(db_dir, older)
    (db_dir / older.name).write_bytes((db_dir / older.name).read_bytes()[:-cut])
    with pytest.raises(CorruptionError, match=f"{older.name}: this SST file has no valid index"):
        examine(SourceOptions(tmp_path))
    assert examine(SourceOptions(tmp_path, salvages=True))[1] == [(DATA_START, DATA_END)]


def test_a_removed_file_loses_only_its_corrupt_block(tmp_path: Path) -> None:
    db_dir, _, file = store_with(tmp_path)
    flip(db_dir / file.name, 10)
    unlist.like_ldb(db_dir, file)
    with RaftSource(SourceOptions(tmp_path, salvages=True)) as source:
        (lost,) = source.lost
    assert lost.lower == file.smallest_key < lost.upper < b"z0100"


def test_only_the_keys_of_replicas_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    db_dir, file, _ = store_with(tmp_path)
    unlist.by_hand(db_dir, file)
    held = [KeyRange(b"z1", b"z2")]
    monkeypatch.setattr(RaftSource, "held_keys", lambda self, **options: KeySet.of(held))
    assert examine(SourceOptions(tmp_path))[1] == []
    held.insert(0, KeyRange(b"z0100", b"z0200"))
    assert examine(SourceOptions(tmp_path, salvages=True))[1] == [(b"z0100", b"z0200")]


@pytest.mark.parametrize("rebuilds", [False, True])
def test_a_file_that_no_manifest_mentions_is_read(tmp_path: Path, rebuilds: bool) -> None:
    db_dir, file, _ = store_with(tmp_path)
    options = SourceOptions(tmp_path)
    truth, _ = examine(options)
    unlist.without_trace(db_dir, file)
    with pytest.raises(CorruptionError, match=f"{file.name}: this SST file contains key"):
        examine(options)
    records, uncertain = examine(replace(options, salvages=True, rebuilds=rebuilds))
    assert (records, uncertain) == (truth, [(file.smallest_key, file.largest_key + b"\0")])


@pytest.mark.parametrize("tool", [unlist.like_ldb, unlist.without_trace])
def test_the_files_of_an_encrypted_store_are_read(tmp_path: Path, tool: Tool) -> None:
    db_dir, older, newer = store_with(tmp_path)
    truth, _ = examine(SourceOptions(tmp_path))
    tool(db_dir, older)
    unlist.like_ldb(db_dir, newer)
    records, uncertain = examine(options_of(encrypt_store(tmp_path), salvages=True))
    assert (records, len(uncertain)) == (truth, 2)


def test_a_corrupt_block_does_not_make_an_unlisted_file_a_leftover(tmp_path: Path) -> None:
    db_dir, file, _ = store_with(tmp_path)
    truth = examine(SourceOptions(tmp_path))
    flip(Path(shutil.copy(db_dir / file.name, db_dir / "000900.sst")), 10)
    assert examine(SourceOptions(tmp_path)) == truth
    unlist.without_trace(db_dir, file)
    (db_dir / "000900.sst").replace(db_dir / file.name)
    with pytest.raises(CorruptionError, match=f"{file.name}: this SST file contains key"):
        examine(SourceOptions(tmp_path))
    assert examine(SourceOptions(tmp_path, salvages=True))[1]


def test_an_ingested_file_that_no_manifest_mentions_is_refused(tmp_path: Path) -> None:
    db_dir, older, ingested = store_with(tmp_path, "ingested")
    shutil.copy(db_dir / ingested.name, db_dir / "000900.sst")
    assert examine(SourceOptions(tmp_path))[1] == []
    for file in (older, ingested):
        unlist.without_trace(db_dir, file)
        (db_dir / file.name).unlink()
    with pytest.raises(CorruptionError, match=r"000900\.sst: this SST file contains key"):
        examine(SourceOptions(tmp_path))


def pinned_after_deletion(db_dir: Path, file: LiveFile) -> None:
    unlist.like_rocksdb(db_dir, file)


def pinned_across_manifests(db_dir: Path, file: LiveFile) -> None:
    unlist.without_trace(db_dir, file)
    unlist.continue_manifest(db_dir)


def deleted_by_the_first_edit_of_a_manifest(db_dir: Path, file: LiveFile) -> None:
    (old,) = db_dir.glob("MANIFEST-*")
    unlist.like_ldb(db_dir, file)
    old.unlink()
    (db_dir / file.name).unlink()


def pinned_after_the_first_edit_of_a_manifest(db_dir: Path, file: LiveFile) -> None:
    unlist.like_ldb(db_dir, file)
    unlist.continue_manifest(db_dir)


@pytest.mark.parametrize(
    "event",
    [
        pinned_after_deletion,
        pinned_across_manifests,
        deleted_by_the_first_edit_of_a_manifest,
        pinned_after_the_first_edit_of_a_manifest,
    ],
)
def test_rocksdbs_own_deletions_are_no_damage(tmp_path: Path, event: Tool) -> None:
    db_dir, file, _ = store_with(tmp_path)
    event(db_dir, file)
    for salvages in (False, True):
        records, uncertain = examine(SourceOptions(tmp_path, salvages=salvages))
        assert (len(records["write"]), uncertain) == (200, [])


def test_a_leftover_with_keys_that_were_deleted_is_no_damage(tmp_path: Path) -> None:
    options = Options(raw_mode=True)
    options.set_disable_auto_compactions(True)
    options.create_missing_column_families(True)
    db = Rdict(str(tmp_path / "db"), options, column_families={"lock": options, "write": options})
    db[b"za"] = db[b"zb"] = db[b"zc"] = b"value"
    db.flush()
    del db[b"za"], db[b"zx"]
    db.flush()
    del db[b"zc"]
    db.close()
    for number, file in enumerate(unlist.live_files(tmp_path / "db"), 900):
        shutil.copy(tmp_path / "db" / file.name, tmp_path / "db" / f"{number:06}.sst")
    for salvages in (False, True):
        records, uncertain = examine(SourceOptions(tmp_path, salvages=salvages))
        assert (len(records["default"]), uncertain) == (1, [])
