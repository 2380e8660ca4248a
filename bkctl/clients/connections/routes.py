"""Choose the address at which this process connects to a server of the cluster.

A server advertises its address in the cluster's network. The control machine may reach it only at
an alternative address, TiUP's `manage_host`. Only the connection goes there: TLS still checks the
advertised name. A command opens many clients, so what was found out is kept for the process.

A target is HOST:PORT.
"""

from __future__ import annotations

import queue
import socket
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from urllib.parse import urlsplit

from msgspec import Struct

CONNECT_SECONDS = 2.0
"""The time limit for a test connection, in which a lost packet is sent again."""

# How long to wait for one address when the other has connected.
_GRACE_SECONDS = 0.3
# A failed test is not repeated for this many times its duration.
_FAILURE_FACTOR = 5
_SILENT_SECONDS = 300.0

Alternatives = tuple[tuple[str, str], ...]
"""Pairs of an advertised target and another target of the same server."""


class Identity(Struct):
    """What is known of the server at a route; `other` is "" if it is the expected store."""

    other: str | None = None
    is_debug_busy: bool = False


_alternatives: dict[str, str] = {}
_identities: dict[tuple[str, int, int], Identity] = {}
_open_routes: dict[str, tuple[str, ...]] = {}
_next_test: dict[str, float] = {}
_silent_until: dict[str, float] = {}


def use_alternatives(pairs: Alternatives) -> None:
    """Set the alternative addresses of this process, and forget all earlier findings."""
    for known in (_alternatives, _identities, _open_routes, _next_test, _silent_until):
        known.clear()
    _alternatives.update(pairs)


def alternatives() -> Alternatives:
    """Return the alternative addresses, for a worker process on this machine."""
    return tuple(_alternatives.items())


def target_of(address: str) -> str:
    """Return the target of an address, which is a target or a URL."""
    with suppress(ValueError):  # The request reports an invalid URL.
        if "://" in address:
            return urlsplit(address).netloc.rpartition("@")[2]
    return address


def routes_to(target: str) -> tuple[str, ...]:
    """Return `target`, followed by its alternative if it has one."""
    return (target, _alternatives[target]) if target in _alternatives else (target,)


def open_routes_to(target: str) -> tuple[str, ...]:
    """Return those of the routes to `target` that have accepted a test connection."""
    started_at = time.monotonic()
    if target not in _open_routes and started_at >= _next_test.get(target, 0):
        if found := _connect_to_all(routes_to(target)):
            _open_routes[target] = found
        else:
            _next_test[target] = started_at + _FAILURE_FACTOR * (time.monotonic() - started_at)
    return _open_routes.get(target, ())


def route_to(target: str) -> str:
    """Return the alternative of `target` if only that accepts connections, or else `target`."""
    return next(iter(open_routes_to(target)), target) if target in _alternatives else target


def identity_at(route: str, cluster_id: int, store_id: int) -> Identity:
    """Return this process's record of whether a store answers at `route`."""
    return _identities.setdefault((route, cluster_id, store_id), Identity())


def connection_problem(target: str) -> str:
    """Return why `target` does not accept a TCP connection, or "" if it does."""
    host, _, port = target.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_SECONDS).close()
    except TimeoutError:
        return f"no answer within {CONNECT_SECONDS:.0f} s"
    except OSError as e:
        return e.strerror or type(e).__name__
    except (OverflowError, ValueError):
        return "the address is not valid"
    return ""


def note_silent(address: str) -> None:
    """Remember for a while that waiting for `address` was in vain."""
    _silent_until[target_of(address)] = time.monotonic() + _SILENT_SECONDS


def was_silent(address: str) -> bool:
    """Return whether `note_silent` was recently called for `address`."""
    return time.monotonic() < _silent_until.get(target_of(address), 0)


def silent_last(addresses: Iterable[str]) -> list[str]:
    """Return `addresses` in their order, but with the recently silent ones at the end."""
    return sorted(addresses, key=was_silent)


def _connect_to_all(targets: tuple[str, ...]) -> tuple[str, ...]:
    results = queue.SimpleQueue[tuple[str, str]]()

    def connect(target: str) -> None:
        results.put((target, connection_problem(target)))

    # Use threads, because no socket timeout limits the lookup of a name.
    for each in targets:
        threading.Thread(target=connect, args=(each,), daemon=True, name="route").start()
    found: set[str] = set()
    with suppress(queue.Empty):
        for _ in targets:
            target, problem = results.get(timeout=_GRACE_SECONDS if found else 2 * CONNECT_SECONDS)
            if not problem:
                found.add(target)
    return tuple(each for each in targets if each in found)
