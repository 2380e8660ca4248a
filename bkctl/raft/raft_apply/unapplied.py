"""Examines the unapplied Raft log entries of a replica, for its recovery point and for new IDs.

Entries after the known commit index may already be acknowledged; only the next Raft election
decides their fate. Everything committed before the lowest timestamp in them is in the KV store.
"""

from __future__ import annotations

import contextlib
from itertools import islice
from typing import TYPE_CHECKING

from bkctl.codec.proto import raft_cmdpb_pb2
from bkctl.codec.varint import decode_uvarint, decode_zigzag
from bkctl.errors import CorruptionError
from bkctl.raft.raft_apply.write_commands import WRITE
from bkctl.raft.raft_log.log import parse_command
from bkctl.raft.raft_log.unsupported import UnsupportedLogError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from bkctl.codec.proto import eraftpb_pb2
    from bkctl.raft.raft_log.log import RaftLog

_MAX_ENTRIES = 4096
_VALUES = ("", "default")
_MAX_TS = (1 << 64) - 1
_SHARED_LOCK = b"H"
# Any other request, such as DeleteRange, IngestSST or an unknown one, may change any version.
_WITHOUT_TIMESTAMP = (raft_cmdpb_pb2.Delete, raft_cmdpb_pb2.Get, raft_cmdpb_pb2.Snap)
HARMLESS = frozenset(
    {
        raft_cmdpb_pb2.CompactLog,
        raft_cmdpb_pb2.ComputeHash,
        raft_cmdpb_pb2.VerifyHash,
        raft_cmdpb_pb2.TransferLeader,
    }
)


def complete_through(log: RaftLog, region_id: int, first: int, last: int) -> int | None:
    """Return the latest timestamp that a Region's unapplied Raft entries cannot affect.

    The unapplied entries have the indexes `first` to `last`. For example, if their oldest write has
    timestamp 100, the result is 99. Return None if they contain no writes, and 0 if the timestamp
    cannot be determined.
    """
    if last - first >= _MAX_ENTRIES:
        return 0
    try:
        least = _least_timestamp(log.entries(region_id, first, last + 1))
    except (CorruptionError, UnsupportedLogError):
        return 0  # not an error, because the unreadable entries were not going to be applied
    return None if least is None else max(0, least - 1)


def highest_new_id(log: RaftLog, region_id: int, first: int, last: int) -> int:
    """Return the highest Region, peer or store ID that a Region's Raft entries introduce, or 0.

    The splits and peer changes at the indexes `first` to `last` are searched, up to the first
    unreadable entry.
    """
    highest = 0
    with contextlib.suppress(CorruptionError, UnsupportedLogError):
        for command in map(parse_command, log.entries(region_id, first, last + 1)):
            if command is not None and command.HasField("admin_request"):
                highest = max(highest, *_new_ids(command.admin_request))
    return highest


def has_only_writes(log: RaftLog, region_id: int, first: int, last: int) -> bool:
    """Return whether the Raft entries `first` to `last` are known to change no Region record."""
    try:
        commands = filter(None, map(parse_command, log.entries(region_id, first, last + 1)))
        return all(
            each.admin_request.cmd_type in HARMLESS
            for each in commands
            if each.HasField("admin_request")
        )
    except (CorruptionError, UnsupportedLogError):
        return False


def _new_ids(request: raft_cmdpb_pb2.AdminRequest) -> Iterator[int]:
    for split in (request.split, *request.splits.requests):
        yield split.new_region_id
        yield from split.new_peer_ids
    for change in (request.change_peer, *request.change_peer_v2.changes):
        yield from (change.peer.id, change.peer.store_id)


def _least_timestamp(entries: Iterable[eraftpb_pb2.Entry]) -> int | None:
    """Return the lowest timestamp of any write record or lock in the Raft entries.

    Return 0 if an entry makes a change that has no timestamp, and None if there are no such writes.
    """
    least: int | None = None
    for entry in islice(entries, _MAX_ENTRIES):
        command = parse_command(entry)
        if command is None:
            continue
        if command.HasField("admin_request"):
            if command.admin_request.cmd_type not in HARMLESS:
                return 0
            continue
        if command.requests and all(map(_writes_default_cf, command.requests)):
            return 0  # RawKV: a transaction writes a default CF value together with its lock
        for request in command.requests:
            found = _request_timestamp(request)
            if found is not None:
                least = found if least is None else min(least, found)
    return least


def _writes_default_cf(request: raft_cmdpb_pb2.Request) -> bool:
    if request.cmd_type == raft_cmdpb_pb2.Put:
        return request.put.cf in _VALUES
    return request.cmd_type == raft_cmdpb_pb2.Delete and request.delete.cf in _VALUES


def _request_timestamp(request: raft_cmdpb_pb2.Request) -> int | None:
    if request.cmd_type == raft_cmdpb_pb2.Put:
        put = request.put
        if put.cf == WRITE:
            return _MAX_TS ^ int.from_bytes(put.key[-8:], "big")  # its last bytes, inverted
        if put.cf == "lock":
            if put.value.startswith(_SHARED_LOCK):
                return None  # it has another layout, and never changes the value
            length, pos = decode_zigzag(put.value, 1)  # the primary key, after the lock type
            if length < 0:
                raise CorruptionError(
                    "a lock record in the Raft log is corrupt: it has a negative primary key length"
                )
            return decode_uvarint(put.value, pos + length)[0]
        return None  # a default CF value, which is only reachable through a write or lock record
    return None if request.cmd_type in _WITHOUT_TIMESTAMP else 0
