"""Determine which running TiKV a data directory belongs to, and whether it has room for a flush.

A copy of a store has the same IDs and configuration, and another program may hold its lock. So the
process that holds RocksDB's lock must also be the one that listens at the store's address. That is
visible only to root and to TiKV's own user, in TiKV's PID and network namespaces.
"""

from __future__ import annotations

import os
import re
import socket
import struct
from collections.abc import Iterator, Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

from msgspec import Struct

from bkctl.store.datadir.layout import StoreLayout
from bkctl.store.datadir.open_and_link import lock_holder
from bkctl.store.datadir.tikv_config import read_tikv_config
from bkctl.store.datadir.volume import Volume

_LISTENING = "0A"
_Address = IPv4Address | IPv6Address


class Owner(Struct, frozen=True):
    """The TiKV process that has a data directory open.

    - `level0_limit`: the number of level 0 files at which it slows writes down, or 0 if unknown.
    - `has_levels`: whether all column families use level compaction.
    - `has_room`: whether its volume has room for a flush.
    """

    store_id: int
    host: str
    level0_limit: int
    has_levels: bool
    has_room: bool


def find_owner(layout: StoreLayout, addresses: Mapping[int, str]) -> Owner | None:
    """Identify the running TiKV process that has the store at `layout` open, or return None.

    `addresses` maps store IDs to HOST:PORT. The process must listen at exactly one of them.
    """
    if not (pid := lock_holder(layout.db_dir)):
        return None
    try:
        listeners = list(_listeners(pid))
        found = [each for each, address in addresses.items() if _reaches(address, listeners)]
        return _describe(layout, found[0]) if len(found) == 1 else None
    except OSError:  # The process has exited, or this user may not inspect it.
        return None


def _listeners(pid: int) -> Iterator[tuple[_Address, int]]:
    """Yield the addresses and ports in this network namespace at which a process listens."""
    held = set()
    for entry in os.scandir(f"/proc/{pid}/fd"):
        with suppress(FileNotFoundError):
            held.add(os.readlink(entry.path))
    for table in filter(Path.exists, (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))):
        for fields in map(str.split, table.read_text().splitlines()):
            if fields[3] == _LISTENING and f"socket:[{fields[9]}]" in held:
                host, port = fields[1].split(":")
                words = (struct.pack("=I", int(word, 16)) for word in re.findall(".{8}", host))
                address = ip_address(b"".join(words))
                yield getattr(address, "ipv4_mapped", None) or address, int(port, 16)


def _reaches(address: str, listeners: list[tuple[_Address, int]]) -> bool:
    """Return whether every connection to `address` arrives at one of this host's `listeners`."""
    host, _, port = address.rpartition(":")
    if not (bound := [ip for ip, number in listeners if str(number) == port]):
        return False
    try:
        targets = socket.getaddrinfo(host.strip("[]"), 0, type=socket.SOCK_STREAM)
        for family, _, _, _, target in targets:
            with socket.socket(family) as probe:
                probe.bind(target)  # This fails unless the address is one of this host.
    except (OSError, UnicodeError):
        return False
    resolved = {ip_address(each[4][0]) for each in targets}
    return any(ip.is_unspecified or ip in resolved for ip in bound)


def wal_size(layout: StoreLayout) -> int:
    """Return the total bytes of a running store's WAL files."""
    wal_bytes = 0
    for path in (layout.configured_wal_dir or layout.wal_dir).glob("[0-9]*.log"):
        with suppress(FileNotFoundError):
            wal_bytes += path.stat().st_size
    return wal_bytes


def _describe(layout: StoreLayout, store_id: int) -> Owner:
    config = read_tikv_config(layout.db_dir, [])
    limits = list(map(int, re.findall(r"level0_slowdown_writes_trigger=(\d+)", layout.options)))
    level0_limit = min((config.level0_limit, *limits)) if config and limits else 0
    styles = set(re.findall(r"\bcompaction_style=(\w+)", layout.options))
    volume = Volume.of(layout.db_dir, config)
    has_room = not volume.limits_writing(volume.free() - 2 * wal_size(layout))
    return Owner(
        store_id, os.uname().nodename, level0_limit, styles == {"kCompactionStyleLevel"}, has_room
    )
