"""Grant, renew and examine leases of the etcd in PD, which tell whether their holder is alive.

These leases have no keys, and renewing them writes nothing. A new etcd leader resets every lease's
TTL, so a lease can expire later than reported, but never earlier.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bkctl.clients.pd import PdClient
from bkctl.codec.proto.etcd_pb2 import LeaseGrantRequest, LeaseRequest

if TYPE_CHECKING:
    import grpc

    from bkctl.codec.proto.etcd_pb2_grpc import LeaseStub


def grant(pd: PdClient, seconds: int, lease: int = 0) -> int:
    """Return the ID of a lease that expires `seconds` after its last renewal.

    That is `lease`, which may exist already, or else a new one.
    """
    import grpc

    def ask(to: grpc.Channel, timeout: float) -> int:
        try:
            request = LeaseGrantRequest(TTL=seconds, ID=lease)
            return _stub(to).LeaseGrant(request, timeout=timeout).ID
        except grpc.RpcError as e:
            if not (lease and isinstance(e, grpc.Call) and "already exists" in e.details()):
                raise
            return lease

    return pd.ask_leader(ask)


def renew(pd: PdClient, lease: int) -> bool:
    """Reset the TTL of an etcd lease. Return False if the lease has already expired."""

    def ask(to: grpc.Channel, timeout: float) -> bool:
        answers = _stub(to).LeaseKeepAlive(iter((LeaseRequest(ID=lease),)), timeout=timeout)
        return any(answer.TTL > 0 for answer in answers)

    return pd.ask_leader(ask)


def seconds_left(pd: PdClient, lease: int) -> int:
    """Return the whole seconds until a lease expires, or a negative number if it has."""
    request = LeaseRequest(ID=lease)
    return pd.ask_leader(
        lambda to, timeout: _stub(to).LeaseTimeToLive(request, timeout=timeout)
    ).TTL


def revoke(pd: PdClient, lease: int) -> None:
    """Revoke an etcd lease, unless it has already expired."""
    import grpc

    def ask(to: grpc.Channel, timeout: float) -> None:
        try:
            _stub(to).LeaseRevoke(LeaseRequest(ID=lease), timeout=timeout)
        except grpc.RpcError as e:
            if not isinstance(e, grpc.Call) or e.code() is not grpc.StatusCode.NOT_FOUND:
                raise

    pd.ask_leader(ask)


def _stub(channel: grpc.Channel) -> LeaseStub:
    from bkctl.codec.proto.etcd_pb2_grpc import LeaseStub

    return LeaseStub(channel)
