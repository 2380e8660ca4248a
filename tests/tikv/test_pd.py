"""The PD client follows the leader, supports TLS, and always resumes paused schedulers."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from bkctl.errors import UsageError
from bkctl.regions.keyspace_names import fetch_keyspace_id
from bkctl.regions.safe_point import fetch_gc_safe_point
from bkctl.security import make_tls
from bkctl.tikv import schedulers
from bkctl.tikv.pd import PdClient
from tests.support.fake_cluster.certificates import make_certificates
from tests.support.fake_cluster.cluster import Cluster
from tests.support.fake_cluster.faults import Fault
from tests.support.fake_cluster.placement import SCHEDULERS
from tests.support.fake_cluster.records import encode_key


def test_the_leader_is_found_again_when_it_changes(tmp_path: Path) -> None:
    with Cluster(tmp_path, pds=3) as cluster, PdClient(cluster.pd_address) as pd:
        before = pd.tso()
        cluster.faults.next("Tso", Fault.PD_MOVES, times=2)
        between = pd.tso()
        cluster.cut_pd()
        assert before < between < pd.tso()
        assert [store.id for store in pd.stores()] == [1, 2, 3]


def test_regions_are_listed_without_gaps(tmp_path: Path) -> None:
    bounds = [f"{number:04}".encode() for number in range(1200)]
    with Cluster(tmp_path, bounds=bounds) as cluster, PdClient(cluster.pd_address) as pd:
        regions = list(pd.scan_regions(b""))
        assert len(regions) == 1201
        assert [region.start_key for region in regions[1:]] == [encode_key(key) for key in bounds]
        some = list(pd.scan_regions(encode_key(b"0010x"), encode_key(b"0012")))
        assert [region.start_key for region in some] == [encode_key(b"0010"), encode_key(b"0011")]
        assert pd.region_of(encode_key(b"0010y")).start_key == encode_key(b"0010")


def test_tls_serves_grpc_and_http(tmp_path: Path) -> None:
    files = make_certificates(tmp_path / "tls")
    tls = make_tls(files.ca, files.cert, files.key)
    with Cluster(tmp_path, tls=files) as cluster:
        with PdClient(cluster.pd_address, tls) as pd:
            assert pd.tso() > 0
        assert fetch_gc_safe_point(cluster.pd_address, tls) == 0
        with pytest.raises(UsageError, match="check --pd"):
            PdClient(cluster.pd_address, make_tls(files.ca, None, None), seconds=1)


def test_schedulers_are_paused_and_always_resumed(tmp_path: Path) -> None:
    told: list[str] = []
    with Cluster(tmp_path) as cluster:

        def interrupted() -> None:
            with schedulers.paused_schedulers(cluster.pd_address, 3, told.append):
                assert not cluster.is_normal
                assert cluster.placement.changed["max-merge-region-keys"] == 0
                assert cluster.placement.changed["max-pending-peer-count"] == (1 << 31) - 1
                raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            interrupted()
        assert cluster.is_normal
    assert not told


def test_schedulers_that_start_later_are_paused_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedulers, "_LOOK_SECONDS", 0.01)
    with Cluster(tmp_path) as cluster:
        cluster.placement.schedulers = ()
        with schedulers.paused_schedulers(cluster.pd_address, 3, pytest.fail):
            assert not cluster.placement.paused
            cluster.placement.schedulers = SCHEDULERS
            end = time.monotonic() + 10
            while len(cluster.placement.paused) < len(SCHEDULERS) and time.monotonic() < end:
                time.sleep(0.01)
            assert set(cluster.placement.paused) == set(SCHEDULERS)
        assert cluster.is_normal


def test_unusable_tls_files_are_named_in_the_error(tmp_path: Path) -> None:
    files = make_certificates(tmp_path)
    with pytest.raises(UsageError, match="--key is missing"):
        make_tls(files.ca, files.cert, None)
    with pytest.raises(UsageError, match=r"--ca .*none: cannot be read \(No such file"):
        make_tls(tmp_path / "none", None, None)
    with pytest.raises(UsageError, match=r"--ca .*key.pem: the file contains no certificate"):
        make_tls(files.key, None, None)
    with pytest.raises(
        UsageError, match=r"ca.pem and --key .* must contain a PEM certificate and its"
    ):
        make_tls(files.ca, files.ca, files.key)


def test_a_pd_without_keyspace_names_is_explained(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path, stores=1, version="6.5.10") as cluster,
        pytest.raises(UsageError, match=r"by its ID, because PD before 6\.6"),
    ):
        fetch_keyspace_id(cluster.pd_address, "orders")
