"""Tests of logging in to TiDB: passwords, TLS and client certificates."""

import ssl

import pytest

from bkctl.clients.sql import SqlClient
from bkctl.commands.options.tidb_login import PASSWORD, TidbLogin
from bkctl.errors import ClusterError, UsageError
from tests.support.fake_cluster.certificates import make_certificates
from tests.support.fake_cluster.sql import SqlServer


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return make_certificates(tmp_path_factory.mktemp("certificates"))


def ask(server, **options):
    with SqlClient(TidbLogin(**options).server(server.address)) as client:
        return client.rows("SELECT 1")


def serving(password="", files=None, *, requires_certificate=False):
    context = None
    if files is not None:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=files.ca)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as in TiDB
        context.load_cert_chain(files.cert, files.key)
        context.verify_mode = ssl.CERT_REQUIRED if requires_certificate else ssl.CERT_NONE
    return SqlServer(lambda sql: [[1]] if sql == "SELECT 1" else [], password, context)


@pytest.mark.parametrize(
    ("typed", "stored"),
    [("密码€", "密码€".encode()), ("é", "é".encode()), ("é", b"\xe9"), ("\udcff", b"\xff")],
)
def test_password_outside_ascii(monkeypatch, typed, stored):
    monkeypatch.setenv(PASSWORD, typed)
    with serving(stored) as server:
        assert ask(server) == (("1",),)
    with serving("other") as server, pytest.raises(UsageError, match="cannot log in"):
        ask(server)


def test_server_is_verified(files, tmp_path):
    with serving(files=files) as server:
        assert ask(server, tidb_ca=files.ca) == (("1",),)
        with pytest.raises(ClusterError, match="certificate verify failed"):
            ask(server, tidb_ca=make_certificates(tmp_path).ca)


def test_tls_is_not_given_up_if_the_server_has_none(files):
    with serving() as server, pytest.raises(ClusterError, match="does not offer TLS"):
        ask(server, tidb_ca=files.ca)
    assert server.statements == []


def test_client_certificate(files):
    with serving(files=files, requires_certificate=True) as server:
        assert ask(server, tidb_ca=files.ca, tidb_cert=files.cert, tidb_key=files.key) == (("1",),)
        with pytest.raises(ClusterError):
            ask(server, tidb_ca=files.ca)


def test_unusable_files_are_named(files, tmp_path):
    for options, cause in (
        ({"tidb_ca": tmp_path / "none"}, "--tidb-ca .* cannot be read"),
        ({"tidb_ca": files.key}, "--tidb-ca .* no certificate"),
        ({"tidb_cert": files.cert}, "--tidb-key is missing"),
        ({"tidb_cert": files.cert, "tidb_key": files.ca}, "--tidb-cert .* cannot load"),
    ):
        with pytest.raises(UsageError, match=cause):
            TidbLogin(**options).server("127.0.0.1")
