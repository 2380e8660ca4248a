"""Reads the key ranges that a br log backup task observes, from the etcd in PD.

    /tidb/br-stream/info/NAME                 StreamBackupTaskInfo; field 2 is the start timestamp
    /tidb/br-stream/ranges/NAME/START_KEY     the end key

The ranges are fixed when the task starts, and are removed when it is stopped. Source: TiDB's
br/pkg/streamhelper.
"""

from __future__ import annotations

from collections.abc import Iterator

from google.protobuf import empty_pb2, unknown_fields
from google.protobuf.message import DecodeError

from bkctl.clients.etcd.keys import read_pairs
from bkctl.clients.pd import PdClient

_TASKS, _RANGES = b"/tidb/br-stream/info/", b"/tidb/br-stream/ranges/"
_START_TS = 2


def read_tasks(pd: PdClient) -> Iterator[tuple[str, list[tuple[bytes, bytes]]]]:
    """Yield the name and the raw key ranges of each task, whether it is running or paused."""
    for name, _ in read_pairs(pd, _TASKS):
        yield name.decode(errors="replace"), list(read_pairs(pd, _RANGES + name + b"/"))


def read_task_ranges(pd: PdClient, start_ts: int) -> list[tuple[bytes, bytes]] | None:
    """Return the raw key ranges of the task that started at `start_ts`, or None if there is none.

    Raise ClusterError if PD does not answer.
    """
    for name, info in read_pairs(pd, _TASKS):
        if _start_ts(info) == start_ts:
            return list(read_pairs(pd, _RANGES + name + b"/")) or None
    return None


def _start_ts(info: bytes) -> int | None:
    try:
        fields = unknown_fields.UnknownFieldSet(empty_pb2.Empty.FromString(info))
    except DecodeError:
        return None
    listed = (fields[number] for number in range(len(fields)))
    return next((each.data for each in listed if each.field_number == _START_TS), None)
