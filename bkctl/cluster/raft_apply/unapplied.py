"""What the entries of a raft log that were not applied may commit: from which timestamp on.

They may be acknowledged, as only the next election decides what lies above the commit index. All
that was committed before the least timestamp in them is in the kv store.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from bkctl.cluster.raft_apply.write_commands import WRITE
from bkctl.cluster.raft_log.log import command_of
from bkctl.codec.proto import raft_cmdpb_pb2
from bkctl.codec.varint import decode_uvarint, decode_zigzag
from bkctl.errors import CorruptionError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bkctl.cluster.raft_log.log import RaftLog
    from bkctl.codec.proto import eraftpb_pb2

_MOST = 4096
_VALUES = ("", "default")
_MAX_TS = (1 << 64) - 1
_HARMLESS = frozenset(
    {
        raft_cmdpb_pb2.CompactLog,
        raft_cmdpb_pb2.ComputeHash,
        raft_cmdpb_pb2.VerifyHash,
        raft_cmdpb_pb2.TransferLeader,
    }
)


def complete_through(log: RaftLog, region_id: int, first: int, last: int) -> int | None:
    """Through which TSO a replica has all that its log may commit, without `first` to `last` of it.

    None where nothing is missing by any time, 0 where nobody can tell.
    """
    if last - first >= _MOST:
        return 0
    try:
        least = _least_timestamp(log.entries(region_id, first, last + 1))
    except CorruptionError:
        return 0  # what is damaged there was not to be applied
    return None if least is None else max(0, least - 1)


def _least_timestamp(entries: Iterable[eraftpb_pb2.Entry]) -> int | None:
    """The least timestamp that entries write or prepare, 0 for changes without one."""
    least: int | None = None
    for entry in islice(entries, _MOST):
        command = command_of(entry)
        if command is None:
            continue
        if command.HasField("admin_request"):
            if command.admin_request.cmd_type not in _HARMLESS:
                return 0
            continue
        if command.requests and all(map(_is_of_value, command.requests)):
            return 0  # raw pairs: transactions write values together with what leads to them
        for request in command.requests:
            found = _timestamp_of(request)
            if found is not None:
                least = found if least is None else min(least, found)
    return least


def _is_of_value(request: raft_cmdpb_pb2.Request) -> bool:
    if request.cmd_type == raft_cmdpb_pb2.Put:
        return request.put.cf in _VALUES
    return request.cmd_type == raft_cmdpb_pb2.Delete and request.delete.cf in _VALUES


def _timestamp_of(request: raft_cmdpb_pb2.Request) -> int | None:
    if request.cmd_type == raft_cmdpb_pb2.Put:
        put = request.put
        if put.cf == WRITE:
            return _MAX_TS ^ int.from_bytes(put.key[-8:], "big")  # its last bytes, inverted
        if put.cf == "lock":
            length, pos = decode_zigzag(put.value, 1)  # the primary key, behind the type
            if length < 0:
                raise CorruptionError("a lock's primary key has no length")
            return decode_uvarint(put.value, pos + length)[0]
        return None  # a value, to which only those lead
    if request.cmd_type in (raft_cmdpb_pb2.DeleteRange, raft_cmdpb_pb2.IngestSST):
        return 0
    return None
