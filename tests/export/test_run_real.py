"""Compares exports of real TiKV stores with TiKV's own backups and with acknowledged writes."""

from __future__ import annotations

from functools import reduce
from operator import xor
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from bkctl.codec.crc64 import crc64
from tests.export.exported import export
from tests.storage.clouds import Endpoints, url_of
from tests.support.real_stores import acked_writes, raw_pairs, require_real, truth, unpack
from tests.support.soak import some

pytestmark = pytest.mark.thorough

AS_STORED = ("--format", "parquet", "--key-format", "raw")


def pairs_in(folder: Path) -> dict[bytes, bytes]:
    """Return the exported key-value pairs that belong to no table."""
    found: dict[bytes, bytes] = {}
    for path in folder.glob("tikv.pairs.*.parquet"):
        keys, values = (pq.read_table(path).column(each).to_pylist() for each in ("key", "value"))
        assert found.keys().isdisjoint(keys)
        found |= dict(zip(keys, values, strict=True))
    return found


@pytest.mark.parametrize("name", some("txn-titan", soak=("txn-encrypted",)))
def test_export_matches_the_checksum_of_a_backup_taken_by_tikv(tmp_path: Path, name: str) -> None:
    (store,) = unpack(name, tmp_path / "stores")
    said = next(each for each in truth(name)["windows"] if each["name"] == "full2")
    key = ("--master-key", require_real(name) / "master.key") if name == "txn-encrypted" else ()
    export(tmp_path / "out", "--db", store, "--at", said["end_ts"], *key, *AS_STORED)
    found = pairs_in(tmp_path / "out")
    assert len(found) == said["total_kvs"]
    assert sum(map(len, found)) + sum(map(len, found.values())) == said["total_bytes"]
    assert reduce(xor, (crc64(key + value) for key, value in found.items())) == int(
        said["crc64xor"], 16
    )


@pytest.fixture(scope="module")
def dead(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """Three stores, of which one died before the others; they are only read."""
    return unpack("txn-three", tmp_path_factory.mktemp("dead"))


@pytest.mark.parametrize("count", some(3, soak=(2,)))
def test_offline_cluster_export_has_all_acknowledged_writes(
    dead: list[Path], tmp_path: Path, count: int
) -> None:
    stores = (part for each in dead[:count] for part in ("--db", each))
    export(tmp_path / "out", *stores, *AS_STORED)
    acked = {key: value for key, value, _ in acked_writes("txn-three")}
    assert len(acked) == 600
    assert acked.items() <= pairs_in(tmp_path / "out").items()


def test_regions_without_quorum_require_allow_minority(tmp_path: Path) -> None:
    late = unpack("dead3", tmp_path / "stores")[2]
    refused = export(tmp_path / "out", "--db", late, *AS_STORED, code=2)
    assert "--allow-minority" in refused.stderr
    done = export(tmp_path / "out", "--db", late, "--allow-minority", *AS_STORED, code=7)
    assert "5 Regions had no Raft quorum" in done.stderr
    acked = {key: value for key, value, _ in acked_writes("dead3")}
    assert not acked.items() <= pairs_in(tmp_path / "out").items()


def test_rawkv_export_has_exactly_the_visible_pairs(tmp_path: Path) -> None:
    (store,) = unpack("rawkv-v2", tmp_path / "stores")
    refused = export(tmp_path / "out", "--db", store, code=2)
    assert "has only RawKV data and no transactional data" in refused.stderr
    assert "--raw" in refused.stderr.partition("run: bkctl export ")[2].split()
    export(tmp_path / "out", "--db", store, "--raw", *AS_STORED)
    assert pairs_in(tmp_path / "out") == raw_pairs("rawkv-v2")


@pytest.mark.xdist_group("object-stores")
def test_an_encrypted_store_is_uploaded_as_plaintext(tmp_path: Path, endpoints: Endpoints) -> None:
    """The files are encrypted only while they await upload."""
    (store,) = unpack("txn-encrypted", tmp_path / "stores")
    url = url_of("gcs", endpoints["gcs"], tmp_path.name)
    key = "--master-key", require_real("txn-encrypted") / "master.key"
    export(url, "--db", store, *key, "--format", "csv")
    export(tmp_path / "out", "--db", store, *key, "--format", "csv")
    assert lines_in(url) == lines_in(str(tmp_path / "out"))


def lines_in(url: str) -> list[bytes]:
    """Return the lines of all exported data files, in order."""
    from bkctl.storage.url import open_storage, parse_storage

    with open_storage(parse_storage(url)) as storage:
        names = [info.name for info in storage.list("") if info.name.endswith(".csv")]
        return sorted(line for name in names for line in storage.read(name).splitlines())
