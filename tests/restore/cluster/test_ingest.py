"""Tests the upload of local files, and their splitting at Region boundaries."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from bkctl.clients.ingest import importing
from bkctl.clients.pd import PdClient
from bkctl.clients.tikv import StoreClient
from bkctl.process import heartbeat
from bkctl.repository.read.pair_batches import BackedUpVersion, PairBatch
from bkctl.restore.cluster.ingest import Loader
from bkctl.restore.cluster.mvcc_sst_writer import write_records
from tests.restore.into_cluster import Archive, restore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.faults import Fault

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("at_once")]


def test_a_trimmed_file_is_not_overwritten_by_its_pieces(
    archive: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    next_part = Loader._next_part

    def cut_and_compare(loader, source, *more):
        before = source.file.path.read_bytes()
        part = next_part(loader, source, *more)
        assert source.file.path.read_bytes() == before
        return part

    monkeypatch.setattr(Loader, "_next_part", cut_and_compare)
    contents = archive.contents[1]
    keys = sorted(contents)[3:12]
    with Cluster(tmp_path, stores=1, bounds=keys[2::2]) as cluster:
        done = restore(
            archive, cluster, tmp_path, "--start-key", keys[0].hex(), "--end-key", keys[-1].hex()
        )
        assert done.code == 0, done.stderr
        assert cluster.contents() == {key: contents[key] for key in keys[:-1]}


def test_waiting_for_the_rate_limit_counts_against_no_time_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit, beats, taken = 1.0, threading.Semaphore(0), []

    def take(size: int) -> None:
        for _ in range(0 if taken else int(limit / importing._LOOK_SECONDS) + 2):
            assert beats.acquire(timeout=30)
        taken.append(size)

    monkeypatch.setattr(importing, "_UPLOAD_SECONDS", limit)
    with Cluster(tmp_path, stores=1) as cluster, PdClient(cluster.pd_address) as pd:
        (files,) = write_records(
            [PairBatch.of([BackedUpVersion(b"key", b"value")])], pd.tso(), tmp_path
        )
        size, stores = files[0].path.stat().st_size, StoreClient(pd)
        cluster.faults.next("MultiIngest", Fault.BUSY)
        monkeypatch.setattr(heartbeat, "beat", beats.release)
        Loader(stores, importing.Importer(stores, 0, take), False, limit).load_all(files)
        assert cluster.contents() == {b"key": b"value"}
    assert taken == [size]
