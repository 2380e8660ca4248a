"""The PD client follows the leader, supports TLS, and always resumes the scheduling."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.clients.pd import PdClient
from bkctl.clients.pd_http import schedulers
from bkctl.clients.pd_http.keyspace_names import fetch_keyspace_id
from bkctl.clients.pd_http.safe_point import fetch_gc_safe_point
from bkctl.errors import UsageError
from bkctl.security import make_tls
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


def test_only_the_ranges_are_paused_and_they_are_always_resumed(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        placement, ranges = cluster.placement, [(b"a", b"b"), (b"x", b"")]
        placement.paused[SCHEDULERS[0]], placement.rules["theirs"] = 7200, {}

        def interrupted() -> None:
            with schedulers.paused_scheduling(cluster.pd_address, None, ranges, pytest.fail):
                _, rule = placement.rules.values()
                assert [[*each.values()] for each in rule["data"]] == [["61", "62"], ["78", ""]]
                assert {each["ttl"] for each in rule["labels"]} == {"300s"}
                assert not placement.changed
                raise KeyboardInterrupt

        with pytest.raises(KeyboardInterrupt):
            interrupted()
        assert (placement.paused, placement.rules) == ({SCHEDULERS[0]: 7200}, {"theirs": {}})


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
