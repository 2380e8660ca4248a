"""Stores whose files RocksDB's repair has moved to `lost/`."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.codec.log import BLOCK_SIZE, write_records
from bkctl.errors import CorruptionError
from bkctl.store.open_store import Source, SourceOptions
from tests.store.at_rest import encrypt_store
from tests.store.encrypted import options_of, read
from tests.support.store.damaged_manifests import flip, manifest_of
from tests.support.store.damaged_tails import make_store
from tests.support.store.lost_folder import set_aside

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.fixture(autouse=True)
def write_records_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """Name the column family of the test records, which do not have TiKV's form."""
    monkeypatch.setattr("bkctl.store.rescue.set_aside.family_of_record", lambda key, value: "write")


@pytest.mark.parametrize("keeps_manifest", [False, True])
@pytest.mark.parametrize("cut", [0, 1])
def test_a_file_with_data_is_refused_or_read(
    tmp_path: Path, cut: int, keeps_manifest: bool
) -> None:
    path, options = make_store(tmp_path, "plain"), SourceOptions(tmp_path)
    truth = read(options)
    moved = set_aside(tmp_path, path, keeps_manifest=keeps_manifest)
    os.truncate(moved, moved.stat().st_size - cut)
    with pytest.raises(CorruptionError, match=f"db/lost/{path.name}"):
        Source(options)
    assert read(replace(options, salvages=True)) == truth
    with Source(replace(options, salvages=True)) as source:
        doubt = source.damage.uncertain[0]
        assert doubt.lower <= b"z0000" < b"z0398" < doubt.upper


def test_an_unreadable_file_that_was_listed_is_refused(tmp_path: Path) -> None:
    set_aside(tmp_path, make_store(tmp_path, "plain"), keeps_manifest=False).write_bytes(b"")
    with pytest.raises(CorruptionError, match="no readable block"):
        Source(SourceOptions(tmp_path))


def test_leftovers_are_harmless_unless_a_wal_was_corrupt(tmp_path: Path) -> None:
    path, options = make_store(tmp_path, "plain"), SourceOptions(tmp_path)
    truth, lost = read(options), path.parent / "lost"
    lost.mkdir()
    for each in (path, manifest_of(tmp_path)):
        shutil.copy(each, lost)
    shutil.copy(path, lost / "000900.sst")
    (lost / "000901.sst").write_bytes(path.read_bytes()[:2000])
    (lost / "000902.sst").write_bytes(b"no SST file" * 20)
    batch = (1).to_bytes(8, "little") + bytes(4) + bytes(1000)
    (lost / "000003.log").write_bytes(b"".join(write_records([batch] * 70))[:-5])
    assert read(options) == truth
    flip(lost / "000003.log", BLOCK_SIZE // 2)
    with pytest.raises(CorruptionError, match=r"000003\.log: .* a corrupt record"):
        Source(options)


def test_a_wal_that_cannot_be_decrypted_is_not_harmless(tmp_path: Path) -> None:
    lost = make_store(tmp_path, "plain").parent / "lost"
    store = encrypt_store(tmp_path)
    lost.mkdir()
    (lost / "000003.log").write_bytes(b"".join(write_records([bytes(12)])))
    store.note("db/lost/000003.log").key_id += 1
    store.write_file_dict()
    with pytest.raises(CorruptionError, match=r"000003\.log: .* records that cannot be read"):
        Source(options_of(store))


def test_a_second_repair_does_not_hide_the_loss_of_the_first(tmp_path: Path) -> None:
    moved = set_aside(tmp_path, make_store(tmp_path, "plain"), keeps_manifest=True)
    moved.write_bytes(bytes(moved.stat().st_size))
    shutil.copy(manifest_of(tmp_path), moved.parent / "MANIFEST-000999")
    with pytest.raises(CorruptionError, match="records that the store was using"):
        Source(SourceOptions(tmp_path))


@pytest.mark.parametrize("keeps_manifest", [False, True])
def test_a_running_store_is_refused_only_for_a_proved_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keeps_manifest: bool
) -> None:
    moved = set_aside(tmp_path, make_store(tmp_path, "plain"), keeps_manifest=keeps_manifest)
    monkeypatch.setattr("bkctl.store.snapshot.snapshot.is_open", lambda db_dir: True)
    with Source(SourceOptions(tmp_path, salvages=True)) as source:
        assert source.damage.uncertain
    monkeypatch.delattr("bkctl.store.rescue.set_aside.survey_sst")  # No SST file is read.
    if keeps_manifest:
        with pytest.raises(CorruptionError, match="records that the store was using"):
            Source(SourceOptions(tmp_path))
    else:
        with Source(SourceOptions(tmp_path)) as source:
            (warning,) = source.warnings
            assert moved.name in warning
