"""TLS failures with PD are reported with their cause, over both HTTP and gRPC."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from pathlib import Path

import pytest

from bkctl.clients.pd import PdClient
from bkctl.clients.pd_http.safe_point import fetch_gc_safe_point
from bkctl.errors import UsageError
from bkctl.security import Tls, make_tls
from tests.support.console import bkctl
from tests.support.fake_cluster.certificates import make_certificates
from tests.support.fake_cluster.cluster import Certificates, Cluster

Ask = Callable[[str, Tls | None], object]


def by_grpc(address: str, tls: Tls | None) -> object:
    return PdClient(address, tls)


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> tuple[Certificates, Certificates]:
    folder = tmp_path_factory.mktemp("tls")
    return make_certificates(folder / "own"), make_certificates(folder / "other")


@pytest.mark.parametrize("ask", [fetch_gc_safe_point, by_grpc])
def test_an_untrusted_certificate_is_reported_immediately(
    files: tuple[Certificates, Certificates], tmp_path: Path, ask: Ask
) -> None:
    own, other = files
    with Cluster(tmp_path, tls=own) as cluster:
        at = cluster.pd_address

        def says(*tls: Path | None, address: str = at) -> str:
            with pytest.raises(UsageError) as raised:
                ask(address, make_tls(*tls))
            assert "\n" not in str(raised.value)
            return str(raised.value)

        assert "failed verification: " in (wrong := says(other.ca, own.cert, own.key))
        assert "(--ca must contain the CA that signed it)" in wrong
        assert "the server requires a client certificate" in says(own.ca, None, None)
        assert "the server rejected the client certificate" in says(own.ca, other.cert, other.key)
        by_name = says(own.ca, own.cert, own.key, address=at.replace("127.0.0.1", "localhost"))
        assert "not valid for 'localhost'" in by_name
    with Cluster(tmp_path) as cluster:
        plain = says(own.ca, own.cert, own.key, address=cluster.pd_address)
        assert "the server does not use TLS" in plain


@pytest.mark.parametrize("ask", [fetch_gc_safe_point, by_grpc])
def test_an_expired_certificate_is_reported(tmp_path: Path, ask: Ask) -> None:
    files = make_certificates(tmp_path / "tls", is_expired=True)
    with (
        Cluster(tmp_path, tls=files) as cluster,
        pytest.raises(UsageError, match="failed verification: certificate has expired"),
    ):
        ask(cluster.pd_address, make_tls(files.ca, None, None))


def test_a_ca_without_key_usage_is_accepted_with_the_defaults_of_python_3_13(
    files: tuple[Certificates, Certificates], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, create = files[0], ssl.create_default_context

    def strict(cafile: Path) -> ssl.SSLContext:
        context = create(cafile=cafile)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    with Cluster(tmp_path, tls=own) as cluster:
        monkeypatch.setattr(ssl, "create_default_context", strict)
        assert fetch_gc_safe_point(cluster.pd_address, Tls(own.ca, own.cert, own.key)) == 0


def test_the_region_map_is_read_over_tls(
    files: tuple[Certificates, Certificates], tmp_path: Path
) -> None:
    own, other = files
    with Cluster(tmp_path, tls=own, bounds=[b"m"]) as cluster:
        pd = ("--region-map", "pd", "--pd", f"https://{cluster.pd_address}")
        mine = ("--cert", own.cert, "--key", own.key)
        for command in ("regions", "ranges"):
            done = bkctl(command, *pd, "--ca", own.ca, *mine, "--json", *_store(command))
            assert done.code == 0, done.stderr
        assert len(done.document["ranges"]) + len(done.document["skipped"]) == 2
        refused = bkctl("regions", *pd, "--ca", other.ca, *mine)
        assert (refused.code, refused.stderr.count("\n")) == (2, 1)


def _store(command: str) -> tuple[object, ...]:
    return ("--store-id", 1) if command == "ranges" else ()
