"""Test which SSH host keys are accepted if known_hosts has malformed lines."""

from __future__ import annotations

import asyncio

import asyncssh
import pytest

from bkctl.errors import UsageError
from bkctl.remote.topology.login import Login
from bkctl.remote.topology.ssh import SshClient
from bkctl.remote.topology.topology_file import Host

GOOD = "{host} {key}"
STRAY = [
    "192.0.2.7",
    "<<<<<<< HEAD",
    "@unknown 192.0.2.7 {other}",
    "|1|broken {other}",
    "192.0.2.7 ssh-ed25519 AAAA",
    "# caf\udce9",
    "\0\0\0",
    "@revoked * {other}",
    "@revoked {other}",
]


@pytest.fixture
def log_in(tmp_path):
    """A function that logs in to a new SSH server, with the given lines in known_hosts."""
    key, other, own = (asyncssh.generate_private_key("ssh-ed25519") for _ in range(3))
    own.write_private_key(tmp_path / "id")
    file = tmp_path / "known_hosts"

    def public(key):
        return key.export_public_key().decode().strip()

    async def connect(lines, accepts_new):
        trusted = asyncssh.import_authorized_keys(public(own))
        async with asyncssh.listen(
            "127.0.0.1", 0, server_host_keys=[key], authorized_client_keys=trusted, gss_host=None
        ) as server:
            port = server.get_port()
            text = "\n".join(lines).format(
                host=f"[127.0.0.1]:{port}", key=public(key), other=public(other)
            )
            file.write_text(text, errors="surrogateescape")
            login = Login("tidb", tmp_path / "id", known_hosts=file, accepts_new_hosts=accepts_new)
            async with await SshClient.load(login).connect(Host("127.0.0.1", port, ())) as made:
                return public(made.get_server_host_key()) == public(key)

    return lambda *lines, accepts_new=False: asyncio.run(connect(lines, accepts_new))


@pytest.mark.parametrize("line", STRAY, ids=ascii)
def test_a_line_about_another_host_changes_nothing(log_in, line):
    assert log_in(line, GOOD)
    assert log_in(line, accepts_new=True)
    with pytest.raises(UsageError, match="is not in"):
        log_in(line)
    with pytest.raises(UsageError, match="differs"):
        log_in(line, "{host} {other}", accepts_new=True)
    with pytest.raises(UsageError, match="revoked"):
        log_in(line, GOOD, "@revoked * {key}", accepts_new=True)


@pytest.mark.parametrize(
    "line",
    [
        "@revoked {key}",
        "@revoke * {key}",
        "@REVOKED {host} {key}",
        "@ revoked * {key}",
        "revoked * {key}",
        "@revoked |1|broken {key}",
        "@revoked a, b {key}",
        "@revoked * {key} caf\udce9",
        "192.0.2.7 ssh-ed25519 AAAA@revoked * {key}",
    ],
    ids=ascii,
)
@pytest.mark.parametrize("rest", [GOOD, ""])
def test_a_malformed_revocation_still_revokes(log_in, line, rest):
    with pytest.raises(UsageError, match="is revoked"):
        log_in(line, rest, accepts_new=True)


@pytest.mark.parametrize(
    "line",
    [
        "{host}",
        "{host} ssh-ed25519 AAAA",
        "@cert-authorty {host} {other}",
        "@unknown {host} {key}",
        "@revoked * ssh-ed25519 AAAA",
        "@revoked ssh-ed25519 AAAA",
    ],
)
def test_a_host_that_a_skipped_line_names_is_not_new(log_in, line):
    with pytest.raises(UsageError, match=r"line 2 of .*known_hosts is malformed"):
        log_in("", line, accepts_new=True)
    assert log_in(line, GOOD)
