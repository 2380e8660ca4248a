"""Check that a host's SSH server forwards ports in both directions."""

from __future__ import annotations

import asyncssh

from bkctl.errors import UsageError
from bkctl.remote.topology.protocol import LOOPBACK
from bkctl.remote.topology.topology_file import Host


async def check_tunnels(connection: asyncssh.SSHClientConnection, host: Host, user: str) -> None:
    """Open a port on the host's loopback interface, and connect to it through the same server.

    Raise UsageError, naming the settings that can be the cause, if the server refuses either step.
    """

    def refusal(direction: str, settings: str, key_options: str) -> UsageError:
        return UsageError(
            f"host {host}: its SSH server refuses {direction} port forwarding. For user {user}, "
            f"set AllowTcpForwarding yes{settings} in its sshd_config, and remove {key_options} "
            "from the key in authorized_keys. Or use bkctl backup --part on each host"
        )

    try:
        listener = await connection.create_server(
            lambda *_: asyncssh.SSHTCPSession[bytes](), LOOPBACK, 0
        )
    except asyncssh.ChannelListenError:
        raise refusal(
            "remote",
            ", DisableForwarding no and PermitListen any",
            "restrict, no-port-forwarding and permitlisten",
        ) from None
    try:
        _, writer = await connection.open_connection(LOOPBACK, listener.get_port())
    except asyncssh.ChannelOpenError as e:
        if connection.is_closed():
            raise asyncssh.ConnectionLost(e.reason) from None
        raise refusal("local", f" and PermitOpen any or {LOOPBACK}:*", "permitopen") from None
    else:
        writer.close()
    finally:
        listener.close()
        await listener.wait_closed()
