"""Log in to a store's host with SSH, after checking the host's key."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import Any

import asyncssh
from msgspec import Struct

from bkctl.errors import BkctlError, UsageError
from bkctl.process.files.ownership import open_output
from bkctl.process.shortage import os_error_reason
from bkctl.remote.topology.known_hosts import KnownHosts
from bkctl.remote.topology.login import Login
from bkctl.remote.topology.topology_file import Host

_SYSTEM_KNOWN_HOSTS = Path("/etc/ssh/ssh_known_hosts")
_CONNECT_SECONDS = 20
_KEEPALIVE_SECONDS = 15


class HostDownError(BkctlError):
    """A host does not answer. A backup can continue without it if every Region has a quorum."""


class UnknownHostError(UsageError):
    """No key of a host is known, and the user has not allowed new hosts."""


class SshClient(Struct, frozen=True):
    """The login settings with their files loaded; `keys` is empty if no key was specified."""

    login: Login
    keys: tuple[asyncssh.SSHKeyPair, ...]
    known_hosts: KnownHosts

    @classmethod
    def load(cls, login: Login) -> SshClient:
        """Read the private key and the known host keys; raise UsageError if a file is unusable."""
        known_hosts = KnownHosts()
        system_files = [_SYSTEM_KNOWN_HOSTS] if login.known_hosts is None else []
        for path in (login.known_hosts_file, *system_files):
            if os.path.exists(path):
                known_hosts.load(path)
        return cls(login, () if login.key is None else _load_key(login.key), known_hosts)

    async def connect(self, host: Host) -> asyncssh.SSHClientConnection:
        """Log in to `host`.

        Raise HostDownError if it does not answer. Raise UsageError if its host key is not trusted,
        or if it refuses the login.
        """
        host_keys = _HostKeyCheck(self, host)
        identity: dict[str, Any] = {"client_keys": list(self.keys), "agent_path": None}
        try:
            return await asyncssh.connect(
                host.name,
                host.ssh_port,
                username=self.login.user,
                known_hosts=self.known_hosts.keys,
                client_factory=lambda: host_keys,
                preferred_auth="publickey",
                agent_forwarding=False,
                gss_host=None,
                connect_timeout=_CONNECT_SECONDS,
                keepalive_interval=_KEEPALIVE_SECONDS,
                **(identity if self.keys else {}),
            )
        except asyncssh.HostKeyNotVerifiable:
            error = UnknownHostError if host_keys.is_unknown else UsageError
            raise error(f"host {host}{host_keys.shown_key}: {host_keys.refusal}") from None
        except asyncssh.PermissionDenied:
            key = self.login.key or "your default SSH keys"
            raise UsageError(
                f"host {host}: SSH refused the login of user {self.login.user} with {key}. Pass "
                "the cluster's name from tiup cluster list to --topology to use TiUP's key, or "
                "specify --ssh-user and --ssh-key"
            ) from None
        except (asyncssh.KeyExchangeFailed, ValueError) as e:  # ValueError: from ~/.ssh/config
            raise UsageError(f"host {host}: cannot set up the SSH connection: {e}") from None
        except TimeoutError:
            raise HostDownError(f"SSH does not answer within {_CONNECT_SECONDS} s") from None
        except OSError as e:
            reason = os.strerror(e.errno) if e.errno and e.errno > 0 else os_error_reason(e)
            raise HostDownError(f"SSH cannot connect: {reason}") from None
        except asyncssh.Error as e:
            raise HostDownError(f"the SSH connection failed: {e.reason}") from None


class _HostKeyCheck(asyncssh.SSHClient):
    """Accepts or rejects an SSH host key that is not in known_hosts; `refusal` has the reason."""

    def __init__(self, client: SshClient, host: Host) -> None:
        self._client, self._host = client, host
        self.shown_key, self.is_unknown = "", False
        self.refusal = "its SSH host key is revoked, or its host certificate is not trusted"

    def validate_host_public_key(
        self, host: str, addr: str, port: int, key: asyncssh.SSHKey
    ) -> bool:
        """Record and accept a new host's first key if the user allowed it; reject any other."""
        login = self._client.login
        file, self.shown_key = login.known_hosts_file, f" ({key.get_fingerprint()})"
        pattern = host if port == 22 else f"[{host}]:{port}"
        known_hosts, other_port = self._client.known_hosts, None if port == 22 else port
        if known_hosts.has_key_of(host, addr, other_port):
            remove = shlex.join(["ssh-keygen", "-f", str(file), "-R", pattern])
            self.refusal = (
                f"its SSH host key differs from the one in {file}. If the host "
                f"was reinstalled, skip it with --exclude-host, or remove the old key with: "
                f"{remove}"
            )
            return False
        if place := known_hosts.skipped_line_about(host, addr, other_port, key):
            self.is_unknown = True
            self.refusal = (
                f"its SSH host key cannot be checked, because {place} is malformed. Correct or "
                "remove that line"
            )
            return False
        if not login.accepts_new_hosts:
            self.is_unknown = True
            self.refusal = (
                f"its SSH host key is not in {file}. Check the fingerprint, and "
                "run the command once with --ssh-accept-new to record the key"
            )
            return False
        try:
            file.parent.mkdir(mode=0o700, exist_ok=True)
            with open(file, "ab+", opener=open_output) as known:
                known.seek(max(0, known.tell() - 1))
                separator = b"" if known.read(1) in (b"", b"\n") else b"\n"
                known.write(separator + pattern.encode() + b" " + key.export_public_key())
        except OSError as e:
            self.refusal = f"cannot record its SSH host key in {file}: {os_error_reason(e)}"
            return False
        return True


def _load_key(path: Path) -> tuple[asyncssh.SSHKeyPair, ...]:
    try:
        return tuple(asyncssh.load_keypairs([str(path)]))
    except OSError as e:
        raise UsageError(f"cannot read the SSH key {path}: {os_error_reason(e)}") from None
    except ValueError as e:
        raise UsageError(
            f"cannot use the SSH key {path}: {e}. Specify a private key without a passphrase, or "
            "add the key to ssh-agent and omit --ssh-key"
        ) from None
