"""Test hosts that need the control machine's proxy, private CA or AWS profile for a bucket."""

from __future__ import annotations

import os
import socket
import time
from contextlib import ExitStack
from unittest import mock
from urllib.parse import urlsplit
from uuid import uuid4

import certifi
import pytest

from bkctl.errors import StorageError
from bkctl.remote.topology import host_access
from bkctl.remote.topology.host_access import set_up_access
from bkctl.remote.topology.protocol import StorageAccess
from bkctl.remote.topology.storage_access import proxy_addresses, storage_access, with_tunnels
from bkctl.storage.cloud.options import CA_VARIABLES
from bkctl.storage.url import load_backend, parse_storage
from tests.storage.clouds import CLOUDS, url_of
from tests.storage.gcs_sessions import Answer
from tests.storage.refusals import retrying
from tests.storage.servers import Fault, FaultProxy, first
from tests.support.console import bkctl
from tests.support.source.replicated_stores import END_TS, KEYS, make_stores
from tests.support.ssh_hosts import SshHosts
from tests.support.storage.private_ca import (
    authority,  # noqa: F401
    encrypted,
)
from tests.support.web_proxy import PASSWORD, web_proxy

pytestmark = pytest.mark.xdist_group("object-stores")


@pytest.fixture(autouse=True)
def environment(tmp_path):
    """Start without proxy, CA and AWS settings, and undo what a host's worker sets."""
    load_backend(parse_storage("gcs://bucket"))  # Its import sets a variable that must stay.
    before = dict(os.environ)
    for name in before:
        if name.lower().endswith("_proxy") or name.startswith("AWS_") or name in CA_VARIABLES:
            del os.environ[name]
    os.environ.update(HOME=str(tmp_path), AWS_EC2_METADATA_DISABLED="true", NO_GCE_CHECK="true")
    yield
    os.environ.clear()
    os.environ.update(before)


@pytest.fixture
def site(endpoints, authority):  # noqa: F811
    """A function that puts a cloud behind a proxy; it returns a storage URL and the proxy.

    The URL's endpoint refuses direct connections, unless `is_open` is true.
    """
    with ExitStack() as stack:

        def start(kind="s3", *, is_open=False):
            real = urlsplit(stack.enter_context(encrypted(endpoints[kind], authority)).endpoint)
            closed = stack.enter_context(socket.socket())
            closed.bind(("127.0.0.1", 0))
            address = f"127.0.0.1:{real.port if is_open else closed.getsockname()[1]}"
            proxy = stack.enter_context(web_proxy({address: ("127.0.0.1", real.port)}))
            return url_of(kind, f"https://{address}", uuid4().hex), proxy

        yield start


@pytest.fixture
def ca(authority, tmp_path):  # noqa: F811
    """A file with the CA's certificate and a private key."""
    path = tmp_path / "control" / "ca.pem"
    path.parent.mkdir()
    path.write_text((authority / "ca.pem").read_text() + (authority / "server.key").read_text())
    return path


def offered(url, **variables):
    """Return what a control machine with these variables offers to the hosts."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, str(value))
        return storage_access([parse_storage(url)])


def assert_works(url):
    storage, _ = retrying(url)
    with storage:
        storage.write("x", b"1")
        assert storage.read("x") == b"1"


def error_of(url):
    with pytest.raises(StorageError) as raised:
        retrying(url)[0].stat("x")
    assert PASSWORD not in str(raised.value)
    return str(raised.value)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("kind", "proxy_name", "ca_name"),
    list(zip(CLOUDS, ("HTTPS_PROXY", "https_proxy", "HTTPS_PROXY"), CA_VARIABLES, strict=True)),
)
def test_a_host_uses_the_proxy_and_the_ca(site, ca, tmp_path, kind, proxy_name, ca_name):
    url, proxy = site(kind)
    access = offered(url, **{proxy_name: proxy.url, ca_name: ca}, NO_PROXY=".corp")
    assert "PRIVATE KEY" not in repr(access)
    ca.unlink()
    assert not set_up_access("tikv-1", access, tmp_path)
    assert_works(url)
    assert os.environ["no_proxy"].startswith(".corp,169.254.169.254,")


def test_a_host_that_reaches_the_bucket_never_asks_the_proxy(site, ca, tmp_path):
    url, proxy = site(is_open=True)
    os.environ["SSL_CERT_FILE"] = str(ca)
    other = tmp_path / "other.pem"
    other.touch()
    set_up_access("tikv-1", offered(url, HTTPS_PROXY=proxy.url, SSL_CERT_FILE=other), tmp_path)
    assert_works(url)
    assert proxy.targets == []


@pytest.fixture
def routes(monkeypatch, tmp_path):
    """A function that starts a direct route and a tunneled proxy to a cloud.

    It returns both, and a function that says whether a host chooses the tunnel.
    """

    def try_here(specs, proxies, no_proxy, profile):
        with mock.patch.dict(os.environ):
            host_access._apply(proxies, no_proxy, profile)
            found = host_access._reach_patiently(specs[0], time.monotonic())
        return host_access._Attempt(*found, proxies, profile)

    # A child process would really pause.
    monkeypatch.setattr(host_access, "_try", try_here)
    monkeypatch.setattr(host_access, "_PAUSE_SECONDS", 0.0)

    class EmptyBucket(FaultProxy):
        def forward(self, request):
            if "bkctl-probe" in request.target:
                return Answer(404, {"x-ms-error-code": "BlobNotFound"}, b"{}")
            return Answer(200, {}, b"{}")

    with ExitStack() as stack:

        def start(kind):
            direct = stack.enter_context(EmptyBucket("").running())
            proxy = stack.enter_context(EmptyBucket("").running())
            access = offered(url_of(kind, direct.endpoint, "a"), HTTP_PROXY=proxy.endpoint)
            access = with_tunnels(access, {each: each[1] for each in proxy_addresses(access)})
            return direct, proxy, lambda: set_up_access("tikv-1", access, tmp_path)

        yield start


@pytest.mark.parametrize("kind", CLOUDS)
@pytest.mark.parametrize("fault", [Fault.STATUS_503, Fault.STATUS_429, Fault.LOST_ANSWER])
def test_a_host_keeps_its_route_after_a_transient_failure(routes, kind, fault):
    direct, proxy, uses_tunnel = routes(kind)
    direct.plan = first(fault, 1, lambda request: True)
    assert not uses_tunnel()
    assert (direct.faults[fault], proxy.requests) == (1, {})


@pytest.mark.parametrize("fault", [Fault.STATUS_503, Fault.LOST_ANSWER])
def test_a_host_keeps_its_route_if_an_outage_ends_when_the_proxy_is_tried(routes, fault):
    direct, proxy, uses_tunnel = routes("gcs")
    direct.plan = lambda request: None if proxy.requests else fault
    assert not uses_tunnel()
    assert proxy.requests


def test_a_route_that_stays_busy_is_left_only_for_one_that_works(routes):
    direct, proxy, uses_tunnel = routes("gcs")
    direct.plan = lambda request: Fault.STATUS_503  # as some firewalls answer
    proxy.forward = lambda request: Answer(403, {}, b"{}")
    assert not uses_tunnel()
    del proxy.forward
    assert uses_tunnel()


def test_a_host_keeps_its_own_proxy(site, ca, tmp_path):
    (url, own), (_, other) = site(), site()
    url += f"&ca={ca}"
    access = offered(url, HTTPS_PROXY=other.url)
    ca.unlink()
    os.environ["https_proxy"] = own.url
    set_up_access("tikv-1", access, tmp_path)
    assert_works(url)
    assert other.targets == []


@pytest.mark.thorough
def test_an_error_names_the_host_and_what_the_proxy_said(site, ca, tmp_path):
    url, proxy = site()
    wrong = proxy.url.replace("dba:", "other:")
    set_up_access("tikv-1", offered(url, HTTPS_PROXY=wrong, SSL_CERT_FILE=ca), tmp_path)
    message = error_of(url)
    assert "connection refused) on host tikv-1;" in message
    assert "the proxy answers with status 407); check the user and password" in message


@pytest.mark.parametrize("kind", CLOUDS)
def test_an_error_blames_the_proxy_without_its_password(site, kind):
    url, proxy = site(kind)
    os.environ["HTTPS_PROXY"] = f"http://dba:{PASSWORD}@{next(iter(proxy.routes))}"
    assert "through the proxy: connection refused); check the proxy" in error_of(url)
    os.environ["HTTPS_PROXY"] = proxy.url.replace("dba:", "other:")
    assert "status 407" in error_of(url)
    os.environ["HTTPS_PROXY"] = proxy.url.replace("@", "#@")
    assert "the proxy's URL is not valid); write special characters" in error_of(url)


def test_advice_on_certificates_depends_on_what_is_set(site, tmp_path):
    url, _ = site(is_open=True)
    assert "its CA is in the file in the option ca" in error_of(f"{url}&ca={certifi.where()}")
    os.environ["SSL_CERT_FILE"] = str(tmp_path / "missing")
    assert "correct SSL_CERT_FILE" in error_of(url)
    os.environ["AWS_CA_BUNDLE"] = certifi.where()
    assert "its CA is in AWS_CA_BUNDLE" in error_of(url)
    set_up_access("tikv-1", offered(url), tmp_path)
    assert "its CA is in the control machine's CA file" in error_of(url)


@pytest.mark.thorough
def test_a_host_uses_the_profile_only_if_it_has_it_and_needs_it(endpoints, tmp_path):
    url = f"s3://bucket/{uuid4().hex}?endpoint={endpoints['s3']}"
    access = offered(url, AWS_PROFILE="backup")
    set_up_access("tikv-1", access, tmp_path)
    assert "on host tikv-1; set up the AWS profile backup" in error_of(url)

    file, keys = tmp_path / ".aws" / "credentials", "aws_access_key_id=a\naws_secret_access_key=b\n"
    file.parent.mkdir()
    file.write_text(f"[default]\n{keys}[backup]\n{keys}")
    set_up_access("tikv-1", access, tmp_path)
    assert "AWS_PROFILE" not in os.environ
    file.write_text(f"[backup]\n{keys}")
    set_up_access("tikv-1", access, tmp_path)
    assert_works(url)


@pytest.mark.parametrize(
    ("url", "address", "tunneled", "is_sent"),
    [
        ("http://u:p@s@proxy:3128/", ("proxy", 3128), "http://u:p@s@127.0.0.1:7", True),
        ("proxy:8080", ("proxy", 8080), "127.0.0.1:7", True),
        ("http://proxy", ("proxy", 80), "http://127.0.0.1:7", True),
        ("http://u:p@localhost:3128", ("localhost", 3128), "http://u:p@127.0.0.1:7", False),
        ("http://[::1]:3128", ("::1", 3128), "http://127.0.0.1:7", False),
    ],
)
def test_a_proxy_on_loopback_is_offered_only_through_a_tunnel(url, address, tunneled, is_sent):
    access = StorageAccess(proxies={"https": url})
    assert proxy_addresses(access) == {address}
    sent = with_tunnels(access, {address: 7})
    assert (sent.tunneled, bool(sent.proxies)) == ({"https": tunneled}, is_sent)


def test_nothing_is_offered_for_a_directory():
    assert offered("/backups", HTTPS_PROXY="http://proxy", AWS_PROFILE="a") == StorageAccess()


@pytest.mark.thorough
def test_a_backup_needs_only_the_variables_of_its_crontab(site, ca, tmp_path):
    url, proxy = site()
    with SshHosts(tmp_path / "home") as hosts:
        hosts.add(make_stores(tmp_path))
        hosts.hide(ca.parent)
        shell = tmp_path / "shell"
        shell.write_text(f'#!/bin/sh\nunset HTTPS_PROXY SSL_CERT_FILE\nexec {hosts.shell} "$@"\n')
        shell.chmod(0o755)
        hosts.shell, log = str(shell), tmp_path / "log"
        done = bkctl(
            *("backup", "--topology", "prod", "--ssh-accept-new", "--storage", url),
            *("--end-ts", END_TS, "--json", "--log-file", log),
            env={"HOME": str(hosts.home), "HTTPS_PROXY": proxy.url, "SSL_CERT_FILE": str(ca)},
        )
    assert done.code == 0, done.stderr
    assert done.document["total_kvs"] == len(KEYS)
    assert PASSWORD not in repr((hosts.commands, done.stdout, done.stderr, log.read_text()))
    assert set(proxy.targets) == set(proxy.routes)
