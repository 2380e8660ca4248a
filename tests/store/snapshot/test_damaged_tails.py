"""Salvaging SST and blob files that have the wrong size, or a corrupt footer or index."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from bkctl.codec.varint import encode_uvarint
from bkctl.keys import NO_KEYS, KeyRange
from bkctl.mvcc.check.lost_values import LostValues, find_lost_values
from bkctl.sst.read.reader import DICTIONARY, PROPERTIES, RANGE_DELETIONS, FileReader, SstReader
from bkctl.store.datadir.damage import ALL_DATA
from bkctl.store.datadir.layout import locate
from bkctl.store.db.open_database import open_database
from bkctl.store.open_store import Source, SourceOptions
from bkctl.store.snapshot.damaged_files import heal
from bkctl.store.snapshot.snapshot import StoreSnapshot
from tests.store.at_rest import encrypt_store
from tests.store.encrypted import options_of, read, records_of
from tests.store.titan.titan_store import TitanStore
from tests.support.store.damaged_manifests import flip
from tests.support.store.damaged_tails import make_store

pytestmark = pytest.mark.usefixtures("one_process")


def salvaged(options: SourceOptions, truth: dict[bytes, bytes]) -> tuple[int, int]:
    """Check the keys that are not reported; return the numbers of lost and of uncertain keys."""
    with Source(replace(options, salvages=True)) as source:
        database = open_database(source.db_dir, source.path)
        found = dict(records_of(database)["write"])
        database.close()
        keys = [b"z%04d" % number for number in range(400)]
        lost = {key for key in keys for e in source.lost if e.lower <= key < e.upper}
        doubts = source.damage.uncertain
        unsure = {key for key in keys for e in doubts if e.lower <= key < e.upper} - lost
        assert source.lost or source.damage.repairs
    for key in set(keys) - lost - (unsure - truth.keys()):
        assert found.get(key) == truth.get(key)
    return len(lost), len(unsure)


@pytest.mark.parametrize(
    "kind", ["plain", "encrypted", "ingested", "dictionary", "range deletion", "format 6"]
)
def test_the_valid_blocks_are_saved_and_the_rest_is_reported(tmp_path: Path, kind: str) -> None:
    path = make_store(tmp_path, kind)
    with FileReader(path) as reader:
        sst = SstReader(reader, "")
        named, index, data_size = sst.meta_blocks, sst.index_handle, sst.properties.data_size
    assert (DICTIONARY in named) == (kind == "dictionary")
    options = (
        options_of(encrypt_store(tmp_path)) if kind == "encrypted" else SourceOptions(tmp_path)
    )
    truth, intact = dict(read(options)["write"]), path.read_bytes()

    def cut_to(size: int) -> tuple[int, int]:
        path.write_bytes(intact[:size].ljust(size, b"\0"))
        return salvaged(options, truth)

    def flipped_at(offset: int) -> tuple[int, int]:
        path.write_bytes(intact)
        flip(path, offset)
        return salvaged(options, truth)

    assert cut_to(len(intact) + 4096) == cut_to(len(intact) - 1) == (0, 0)
    assert flipped_at(len(intact) - 1) == flipped_at(index.offset + 3) == (0, 0)
    assert flipped_at(named[PROPERTIES].offset + 3) == (0, 0)
    if kind == "range deletion":
        assert flipped_at(named[RANGE_DELETIONS].offset + 3) == (0, 399)
    if kind in ("dictionary", "format 6"):
        assert cut_to(data_size) == (399, 0)
    else:
        assert cut_to(data_size) == (0, 399)
        lost, unsure = cut_to(data_size // 2)
        assert 150 < lost < 250
        assert lost + unsure == 399


def test_another_file_is_not_taken_for_the_listed_one(tmp_path: Path) -> None:
    path = make_store(tmp_path, "plain")
    truth = dict(read(SourceOptions(tmp_path))["write"])
    other = min(path.parent.glob("*.sst")).read_bytes()
    for content in (other, other[:-1]):
        path.write_bytes(content)
        assert salvaged(SourceOptions(tmp_path), truth) == (399, 0)


@pytest.mark.parametrize(("change", "lost"), [(4096, 0), (-1, 0), (-40, 1), (0, 0)])
def test_the_valid_records_of_a_blob_file_are_saved(tmp_path: Path, change: int, lost: int) -> None:
    with TitanStore(tmp_path / "store", per_file=100) as store:
        for number in range(20):
            store.default_record(b"k%04d" % number, 10, b"%04d" % number * 100)
            store.write_record(b"k%04d" % number, 11, b"P" + encode_uvarint(10))
    (blob,) = (tmp_path / "store" / "titandb").glob("*.blob")
    os.truncate(blob, blob.stat().st_size + change)
    if not change:
        flip(blob, 0)
    with StoreSnapshot(locate(tmp_path / "store"), salvages=True) as view:
        assert (len(heal(view)), len(view.damage.repairs)) == (lost, 1 - lost)
        asked = LostValues(view.db_dir, view.source, ALL_DATA, NO_KEYS, 20)
        found = [keys for batch in find_lost_values(asked) for keys in batch]
    assert found == [KeyRange(b"k0019", b"k0019\0")][:lost]


def test_a_block_without_room_for_a_placeholder_costs_only_the_rest_of_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, options = make_store(tmp_path, "plain"), SourceOptions(tmp_path)
    truth = dict(read(options)["write"])
    with FileReader(path) as reader:
        flip(path, SstReader(reader, "").properties.data_size // 2)
    monkeypatch.setattr("bkctl.sst.check.salvage._one_deletion", lambda key, size: b"")
    lost, unsure = salvaged(options, truth)
    assert (150 < lost < 250, unsure) == (True, 0)
