"""Tests requests to several PD servers, some of which respond incorrectly or not at all."""

from __future__ import annotations

import gzip
import time

import pytest

from bkctl.clients.pd_http import pd_server
from bkctl.clients.pd_http.keyspace_names import fetch_keyspace_id
from bkctl.clients.pd_http.safe_point import fetch_gc_safe_point
from bkctl.errors import UsageError
from tests.clients.fake_pd import (
    Behaviour,
    answering,
    dripping,
    fake_pd,
    resetting,
    silent,
    stalling,
)
from tests.support.soak import some

SOUND = answering(b'{"gc_safe_point": 440000000000000000}')
SECONDS = 2.0
CHUNKED = "Transfer-Encoding: chunked\r\nX-No-Length: 0"

BAD: dict[str, Behaviour] = {
    "cut": answering(b'{"gc_safe', "200 OK", "Content-Length: 500"),
    "bad gzip": answering(b"no gzip at all", "200 OK", "Content-Encoding: gzip"),
    "cut gzip": answering(gzip.compress(bytes(5000))[:-9], "200 OK", "Content-Encoding: gzip"),
    "bad chunks": answering(b"zz\r\n", "200 OK", CHUNKED),
    "reset": resetting,
    "silence": silent,
    "stall": stalling,
    "drops of a head": dripping(b"HTTP/1.1 200 OK\r\nX: ", b"y"),
    "drops of a body": dripping(b"HTTP/1.1 200 OK\r\nContent-Length: 9999\r\n\r\n", b" "),
    "redirects": answering(b"", "302 Found", "Location: /again"),
    "no server": answering(b"", "302 Found", "Location: http://127.0.0.1:1/"),
    "no scheme": answering(b"", "302 Found", "Location: file:///etc/passwd"),
    "error": answering(b'"not leader"', "503 Unavailable"),
    "nested": answering(b"[" * 200_000),
    "digits": answering(b'{"gc_safe_point": %s}' % (b"9" * 10_000)),
    "too large": answering(b" " * (5 << 20)),
    "no HTTP": answering(b"", "\x00\xff"),
}
ALIKE = ("stall", "drops of a head")
"""They take as long as "silence" and "drops of a body", and say the same."""


@pytest.fixture(autouse=True)
def _short_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pd_server, "DEADLINE_SECONDS", SECONDS)
    monkeypatch.setattr(pd_server, "ELECTION_SECONDS", 0)
    monkeypatch.setattr(pd_server, "FIRST_CONTACT_SECONDS", 0)


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Record the pauses before retries, and skip them."""
    causes: list[object] = []

    def wait(deadline: object, cause: object, failure: str) -> None:
        causes.append(cause)
        assert len(causes) < 10

    monkeypatch.setattr(pd_server.Deadline, "wait", wait)
    return causes


@pytest.mark.parametrize(
    "electing",
    [
        answering(b"no leader", "503 Unavailable"),
        answering(b"[PD:apiutil:ErrRedirect]redirect failed", "500 Error"),
        answering(b"redirect to not leader", "500 Error"),
        answering(b"TiKV cluster not bootstrapped, please start TiKV first", "500 Error"),
        resetting,
    ],
)
def test_an_election_is_waited_for(electing: Behaviour, waits: list[object]) -> None:
    answers = iter([electing, electing, SOUND] * 2)
    with fake_pd(lambda *connection: next(answers)(*connection)) as pd:
        assert fetch_gc_safe_point(f"127.0.0.1:1,{pd.address}") == 440000000000000000
        pd_server.send_to_pd(pd.address, "POST", "/config", b"")
    assert len(waits) == 4


@pytest.mark.parametrize("status", ["403 Forbidden", "404 Not Found", "500 Error"])
def test_stopped_members_and_refusals_are_not_retried(status: str, waits: list[object]) -> None:
    with fake_pd(answering(b"invalid", status)) as pd, pytest.raises(UsageError):
        fetch_gc_safe_point(f"127.0.0.1:1,{pd.address}")
    assert not waits


def test_no_proxy_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    with fake_pd(answering(b"", "403 Forbidden")) as proxy, fake_pd(SOUND) as pd:
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("http_proxy", f"http://{proxy.address}")
        assert fetch_gc_safe_point(pd.address) == 440000000000000000
    assert not proxy.paths


@pytest.mark.thorough
@pytest.mark.parametrize("kind", some(*(kind for kind in BAD if kind not in ALIKE), soak=ALIKE))
def test_after_a_bad_server_the_next_one_is_asked(kind: str) -> None:
    with fake_pd(BAD[kind]) as bad, fake_pd(SOUND) as sound:
        assert fetch_gc_safe_point(f"{bad.address},{sound.address}") == 440000000000000000


@pytest.mark.thorough
@pytest.mark.parametrize("kind", some("drops of a body", soak=("silence", *ALIKE)))
def test_one_deadline_covers_all_servers(kind: str) -> None:
    with fake_pd(BAD[kind]) as first, fake_pd(BAD[kind]) as second:
        begun = time.monotonic()
        with pytest.raises(UsageError) as raised:
            fetch_gc_safe_point(f"{first.address},{second.address}")
        assert time.monotonic() - begun < 2 * SECONDS
        told = str(raised.value)
        assert first.address in told
        assert second.address in told


def test_error_text_of_a_server_is_reported() -> None:
    with (
        fake_pd(BAD["error"]) as bad,
        pytest.raises(UsageError, match="HTTP 503: not leader; check --pd"),
    ):
        fetch_gc_safe_point(bad.address)


@pytest.mark.parametrize(
    ("address", "told"),
    [
        ("127.0.0.1:1", "PD does not answer (Connection refused)"),
        ("ftp://127.0.0.1:1", "is not a URL like http://10.0.0.1:2379"),
    ],
)
def test_connection_failure_is_reported_with_its_reason(address: str, told: str) -> None:
    with pytest.raises(UsageError) as raised:
        fetch_gc_safe_point(address)
    assert f"{told}; check --pd" in str(raised.value)


def test_a_redirect_is_followed() -> None:
    with fake_pd(SOUND) as leader:
        moved = answering(b"", "307 Moved", f"Location: http://{leader.address}/there")
        with fake_pd(moved) as follower:
            assert fetch_gc_safe_point(follower.address) == 440000000000000000
        assert leader.paths == ["/there"]


def test_a_keyspace_is_looked_up_by_its_name() -> None:
    with fake_pd(answering(b'{"id": 4242, "name": "orders", "state": "ENABLED"}')) as pd:
        assert fetch_keyspace_id(pd.address, "orders") == 4242
        assert pd.paths == ["/pd/api/v2/keyspaces/orders"]
        with pytest.raises(UsageError, match="describes a different keyspace"):
            fetch_keyspace_id(pd.address, "others")


@pytest.mark.parametrize(
    ("answer", "says"),
    [
        (answering(b'"keyspace does not exist"', "500 Error"), "keyspace does not exist"),
        (answering(b"{}"), "contains no keyspace ID"),
        (answering(b"[]"), "contains no keyspace ID"),
        (answering(b'{"id": true}'), "contains no keyspace ID"),
        (answering(b'{"id": 16777216}'), "invalid keyspace ID 16777216"),
    ],
)
def test_unexpected_keyspace_response_is_an_error(answer: Behaviour, says: str) -> None:
    with fake_pd(answer) as pd, pytest.raises(UsageError, match=f"--keyspace orders: .*{says}"):
        fetch_keyspace_id(pd.address, "orders")


@pytest.mark.parametrize("name", ["a/b", "..", "a b", "", "x" * 65, "ä"])
def test_invalid_keyspace_name_is_not_sent_to_pd(name: str) -> None:
    with pytest.raises(UsageError, match="an ID from 0 to 16777215, or a name"):
        fetch_keyspace_id("127.0.0.1:1", name)
