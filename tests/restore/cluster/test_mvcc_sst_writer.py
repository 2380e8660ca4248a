"""Tests writing key-value pairs as MVCC records in SST files, and ingesting
them into a mock TiKV.
"""

from __future__ import annotations

import random
import weakref
from pathlib import Path

from bkctl.clients.ingest.importing import Importer
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.repository.read.pair_batches import BackedUpVersion, PairBatch, in_batches
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.cluster.mvcc_sst_writer import Change, TikvProperties, write_records
from bkctl.sst.format.file_reader import FileReader
from bkctl.sst.read.reader import SstReader
from bkctl.sst.read.record_batches import record_columns
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.data import StoreData
from tests.support.fake_cluster.reading import Read, visible
from tests.support.fake_cluster.records import parse_write, split_version

_TS = 450_000_000_000_000_000


def _changes(count: int) -> list[Change]:
    draw = random.Random(7)
    sizes = (0, 1, 255, 256, 3000)
    return [
        (
            b"key%06d" % number + b"-" * (number % 3 * 5),
            draw.randbytes(draw.choice(sizes)) if number % 5 else None,
        )
        for number in range(count)
    ]


def _batches(changes: list[Change]) -> list[PairBatch]:
    return list(in_batches(BackedUpVersion(*change) for change in changes))


def test_records_have_tikvs_format(tmp_path: Path) -> None:
    changes = _changes(500)
    pieces = list(write_records(_batches(changes), _TS, tmp_path, 100_000))
    assert len(pieces) > 3
    data = StoreData(tmp_path / "store")
    try:
        for files in pieces:
            assert [file.family for file in files] == ["default", "write"]
            assert sum(file.path.stat().st_size for file in files) < 110_000
            for file in files:
                data.ingest(file.family, [file.path])
        expected = {key: value for key, value in changes if value is not None}
        assert visible(data, b"", b"", Read(_TS)) == expected
        assert visible(data, b"", b"", Read(_TS - 1)) == {}
        records = list(data.scan("write", b"", b""))
        assert [split_version(key) for key, _ in records] == [(key, _TS) for key, _ in changes]
        for (_, value), (_, record) in zip(changes, records, strict=True):
            write = parse_write(record)
            assert write.start_ts == _TS
            assert write.kind == ("D" if value is None else "P")
            is_short = value is not None and len(value) <= 255
            assert write.short_value == (value if is_short else None)
    finally:
        data.close()


def test_sst_properties_match_the_records(tmp_path: Path) -> None:
    (files,) = write_records(_batches(_changes(500)), _TS, tmp_path)
    for file in files:
        with FileReader(file.path) as reader:
            sst = SstReader(reader, file.path.name)
            expected = TikvProperties(has_versions=file.family == "write")
            for keys, values in record_columns(sst):
                expected.add(keys, values)
            found = {name: value for name, value in sst.properties.user.items() if "tikv" in name}
        assert found == expected.finish()
    assert found["tikv.num_deletes"] == (100).to_bytes(8, "big")


def test_sparse_changes_do_not_keep_their_batches_alive(tmp_path: Path) -> None:
    buffers = []

    def batches():
        for number in range(20):
            batch = PairBatch.of(
                [BackedUpVersion(b"%02d-%d" % (number, n), bytes(300)) for n in range(9)]
            )
            buffers.append(weakref.ref(batch.values.data))
            yield batch.slice(0, 1)
        assert sum(each() is not None for each in buffers) <= 2

    assert len(list(write_records(batches(), _TS, tmp_path))) == 1


def test_empty_input_creates_no_file(tmp_path: Path) -> None:
    assert list(write_records([], _TS, tmp_path)) == []
    only_delete = list(write_records(_batches([(b"a", None)]), _TS, tmp_path))
    assert [[file.family for file in files] for files in only_delete] == [["write"]]


def test_ingested_files_override_the_existing_data(tmp_path: Path) -> None:
    changes = _changes(300)
    with Cluster(tmp_path, bounds=[b"key000100", b"key000200"]) as cluster:
        cluster.commit(b"key000000", 1, 2, b"to be deleted")
        cluster.commit(changes[1][0], 1, 2, b"to be replaced")
        before = cluster.now()
        with PdClient(cluster.pd_address) as pd:
            stores = StoreClient(pd)
            loader = Loader(stores, Importer(stores, 0), has_plain_keys=False, seconds=10)
            for files in write_records(_batches(changes), pd.tso(), tmp_path):
                loader.load_all(files)
        assert cluster.contents() == {key: value for key, value in changes if value is not None}
        assert set(cluster.contents(before)) == {b"key000000", changes[1][0]}
