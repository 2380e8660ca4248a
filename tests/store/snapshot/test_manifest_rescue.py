"""Opening a store whose CURRENT, MANIFEST, settings or Region records are corrupt."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace
from rocksdict import Options, SstFileWriter

from bkctl.codec.log import read_log, split_into_blocks
from bkctl.errors import BkctlError, CorruptionError
from bkctl.store.datadir.layout import locate, stores_in
from bkctl.store.datadir.store_ident import IDENT_KEY
from bkctl.store.format.manifest import read_manifest
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.snapshot.snapshot import StoreSnapshot
from tests.store.at_rest import encrypt_store
from tests.store.encrypted import fill, options_of, read
from tests.support.store.damaged_manifests import files_of, flip, manifest_of

REBUILD = "--skip-damaged --recovery rebuild"


def rebuilding(options: SourceOptions) -> SourceOptions:
    return replace(options, salvages=True, rebuilds=True)


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """A store with several levels, an ingested file, a range deletion and a Region record."""
    db = fill(tmp_path / "tikv" / "db", close=False)
    write, raft = db.get_column_family("write"), db.get_column_family("raft")
    writer = SstFileWriter(Options(raw_mode=True))
    writer.open(str(tmp_path / "ingested.sst"))
    writer[b"z000200"] = b"ingested"
    writer.finish()
    db.ingest_external_file([str(tmp_path / "ingested.sst")])
    write.delete_range(b"z000010", b"z000020")
    raft[b"\x01\x03region"] = b"state"
    db[IDENT_KEY] = b"\x08\x01\x10\x07"
    for family in (write, raft, db):
        family.flush()
    del write, raft, family
    db.close()
    return tmp_path / "tikv"


def test_a_rebuild_reads_the_other_files_in_the_range_of_a_lost_one(store: Path) -> None:
    newest = max(files_of(store, "write"), key=lambda file: file.number)
    (store / "db" / newest.name).unlink()
    keys = newest.smallest_key, newest.largest_key + b"\0"
    with Source(SourceOptions(store, salvages=True)) as source:
        assert [(each.lower, each.upper) for each in source.lost] == [keys]
        assert not source.damage.uncertain
    with Source(rebuilding(SourceOptions(store))) as source:
        assert not source.lost
        assert [(each.lower, each.upper) for each in source.damage.uncertain] == [keys]


@pytest.mark.parametrize("content", [b"", b"MANIFEST-0", b"MANIFEST-999999\n", None])
def test_a_corrupt_current_file_is_a_repair(store: Path, content: bytes | None) -> None:
    files = set(files_of(store, "write"))
    (store / "db" / "CURRENT").unlink()
    if content is not None:
        (store / "db" / "CURRENT").write_bytes(content)
    assert stores_in(store.parent) == [store]
    with pytest.raises(BkctlError, match=r"CURRENT|MANIFEST") as refusal:
        Source(SourceOptions(store))
    advised = [each.values for each in refusal.value.advice] == [{"skip_damaged": True}]
    assert advised or "--skip-damaged" in refusal.value.remedy
    with StoreSnapshot(locate(store / "db", salvages=True), salvages=True) as view:
        assert files <= set(view.live_files())
        assert (len(view.damage.repairs), view.damage.uncertain) == (1, [])


def test_an_old_manifest_is_passed_over_although_current_names_it(store: Path) -> None:
    manifest = manifest_of(store)
    records = list(read_log(split_into_blocks(manifest.read_bytes())))
    (store / "db" / "MANIFEST-000001").write_bytes(manifest.read_bytes()[: records[14].end])
    (store / "db" / "CURRENT").write_text("MANIFEST-000001\n")
    with StoreSnapshot(locate(store), salvages=True) as view:
        assert (view.manifest, view.damage.uncertain) == (manifest, [])


def test_no_truncation_of_the_manifest_loses_a_file_silently(store: Path) -> None:
    manifest = manifest_of(store)
    content = manifest.read_bytes()
    names = {file.name for file in read_manifest(content, manifest).live_files}
    for end in [0, 3, *(record.end for record in read_log(split_into_blocks(content)))]:
        manifest.write_bytes(content[:end])
        with StoreSnapshot(locate(store), salvages=True, rebuilds=True) as view:
            assert {file.name for file in view.live_files()} == names, end
    assert not view.damage.uncertain


@pytest.mark.parametrize("damage", ["missing", "corrupt", "encrypted"])
def test_a_rebuilt_manifest_gives_the_same_records(store: Path, damage: str) -> None:
    options, manifest = SourceOptions(store), manifest_of(store)
    before = read(options)
    if damage == "encrypted":
        options = options_of(encrypt_store(store))
    if damage == "missing":
        manifest.unlink()
    else:
        flip(manifest, manifest.stat().st_size // 2)
    for salvages in (False, True):
        with pytest.raises(CorruptionError, match=REBUILD):
            Source(replace(options, salvages=salvages))
    assert read(rebuilding(options)) == before


def test_the_wal_is_replayed_into_the_right_column_families(killed_store: Path) -> None:
    before = read(SourceOptions(killed_store))
    manifest_of(killed_store).unlink()
    assert read(rebuilding(SourceOptions(killed_store))) == before


def test_corrupt_sst_files_do_not_stop_a_rebuild(store: Path) -> None:
    _, cut, flipped, *_ = files_of(store, "default")
    os.truncate(store / "db" / cut.name, 100)
    flip(store / "db" / flipped.name, 10)
    manifest_of(store).unlink()
    with Source(rebuilding(SourceOptions(store))) as source:
        rebuilt, unknown = source.damage.uncertain
        assert "can reappear" in rebuilt.why
        assert cut.name in unknown.why
        (lost,) = source.lost
        assert lost.lower <= flipped.smallest_key < lost.upper
        assert source.has_region_records()


def test_a_leftover_of_a_killed_compaction_needs_no_rebuild(store: Path) -> None:
    shutil.copy(store / "db" / files_of(store, "default")[0].name, store / "db" / "000900.sst")
    with StoreSnapshot(locate(store), salvages=True, rebuilds=True) as view:
        assert not view.damage.uncertain


def test_a_store_without_its_region_records_is_read_only_on_request(store: Path) -> None:
    flip(store / "db" / files_of(store, "raft")[0].name, 5)
    with pytest.raises(CorruptionError, match=REBUILD):
        Source(SourceOptions(store, salvages=True))
    with Source(rebuilding(SourceOptions(store))) as source:
        assert (source.has_region_records(), list(source.region_records())) == (False, [])
        assert (source.lost, len(source.damage.uncertain), source.ident.store_id) == ((), 1, 7)


def test_a_lost_identity_record_does_not_stop_a_rebuild(store: Path) -> None:
    (store / "db" / files_of(store, "default")[-1].name).unlink()
    with Source(rebuilding(SourceOptions(store))) as source:
        assert not source.has_region_records()
        assert "--store-id" in source.damage.uncertain[0].why


def test_corrupt_settings_files_are_repairs(store: Path) -> None:
    options = options_of(encrypt_store(store), salvages=True)
    max((store / "db").glob("OPTIONS-*")).write_bytes(b"garbage")
    (store / "last_tikv.toml").write_bytes(b"\xff[")
    with Source(options) as source:
        assert (len(source.damage.repairs), source.lost, source.damage.uncertain) == (2, (), [])


@pytest.mark.parametrize("part", ["initial entries", "records"])
def test_a_corrupt_file_dictionary_loses_only_the_file_without_a_key(
    store: Path, part: str
) -> None:
    files = files_of(store, "default")
    name = files[0 if part == "initial entries" else -2].name
    options = options_of(encrypt_store(store), salvages=True)
    flip(store / "file.dict", (store / "file.dict").read_bytes().index(name.encode()))
    with Source(options) as source:
        (lost,) = source.lost
        assert name in lost.why
        assert (len(source.damage.repairs), source.damage.uncertain) == (1, [])


def test_a_corrupt_key_dictionary_is_not_mistaken_for_a_lost_manifest(store: Path) -> None:
    options = options_of(encrypt_store(store))
    flip(store / "key.dict", 30)
    with pytest.raises(CorruptionError, match=r"key\.dict: checksum mismatch"):
        Source(rebuilding(options))
