"""Reads the br log backup tasks of a cluster from the etcd in PD.

    /tidb/br-stream/info/NAME                        StreamBackupTaskInfo
    /tidb/br-stream/ranges/NAME/START_KEY            the end key
    /tidb/br-stream/storage-checkpoint/NAME/STORE    what the store has saved as the checkpoint

The ranges are fixed when the task starts, and are removed when it is stopped. The info can have
credentials and keys, which are never read. Source: TiDB's br/pkg/streamhelper.
"""

from __future__ import annotations

from collections.abc import Iterator

from google.protobuf.message import DecodeError
from msgspec import Struct

from bkctl.clients.etcd.keys import read_pairs
from bkctl.clients.pd import PdClient
from bkctl.codec.proto.log_task_pb2 import StreamBackupTaskInfo

_TASKS, _RANGES = b"/tidb/br-stream/info/", b"/tidb/br-stream/ranges/"
_CHECKPOINTS = b"/tidb/br-stream/storage-checkpoint/"


class TaskInfo(Struct, frozen=True):
    """The name, start and storage of a log backup task.

    `scheme` is that of the storage's URL, or "" if it is unknown. `settings` has its `path`, or
    its `bucket`, its `prefix` and those URL options that say where and how files are stored.
    TiKV encrypts a log that `is_encrypted`, and the storage service one that `has_storage_key`.
    """

    name: str = ""
    start_ts: int = 0
    scheme: str = ""
    settings: tuple[tuple[str, str], ...] = ()
    is_encrypted: bool = False
    has_storage_key: bool = False


def read_tasks(pd: PdClient) -> Iterator[tuple[TaskInfo, list[tuple[bytes, bytes]]]]:
    """Yield the info and the raw key ranges of each task, whether it is running or paused."""
    for name, stored in read_pairs(pd, _TASKS):
        info = _parse(name.decode(errors="replace"), stored)
        yield info, list(read_pairs(pd, _RANGES + name + b"/"))


def read_task_ranges(pd: PdClient, start_ts: int) -> list[tuple[bytes, bytes]] | None:
    """Return the raw key ranges of the task that started at `start_ts`, or None if there is none.

    Raise ClusterError if PD does not answer.
    """
    return next((own or None for info, own in read_tasks(pd) if info.start_ts == start_ts), None)


def read_saved_checkpoints(pd: PdClient, task: TaskInfo) -> dict[str, int]:
    """Map store IDs, as text, to a checkpoint that the store has written to the task's storage."""
    pairs = read_pairs(pd, _CHECKPOINTS + task.name.encode() + b"/")
    return {store.decode(errors="replace"): int.from_bytes(ts) for store, ts in pairs}


def _parse(name: str, stored: bytes) -> TaskInfo:
    try:
        info = StreamBackupTaskInfo.FromString(stored)
    except DecodeError:
        return TaskInfo(name)
    scheme = info.storage.WhichOneof("backend") or ""
    fields = getattr(info.storage, scheme).ListFields() if scheme else ()
    settings = tuple((f.name.replace("_", "-"), e) for f, e in fields if isinstance(e, str))
    is_encrypted = bool(info.security_config.WhichOneof("encryption"))
    has_storage_key = info.storage.azblob.HasField("encryption_key")
    return TaskInfo(name, info.start_ts, scheme, settings, is_encrypted, has_storage_key)
