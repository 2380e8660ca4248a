"""Reads the key ranges that a br log backup task observes, from the etcd in PD.

    /tidb/br-stream/info/NAME                 StreamBackupTaskInfo; field 2 is the start timestamp
    /tidb/br-stream/ranges/NAME/START_KEY     the end key

The ranges are fixed when the task starts, and are removed when it is stopped. Source: TiDB's
br/pkg/streamhelper.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator

import msgspec
from google.protobuf import empty_pb2, unknown_fields
from google.protobuf.message import DecodeError
from msgspec import Struct

from bkctl.regions.pd_server import PdRouteMissingError, ask_pd
from bkctl.security import Tls

_TASKS, _RANGES = b"/tidb/br-stream/info/", b"/tidb/br-stream/ranges/"
_START_TS = 2
_PAGE = 4096


class _Pair(Struct, frozen=True):
    key: bytes
    value: bytes = b""


class _Page(Struct, frozen=True):
    kvs: list[_Pair] = []
    more: bool = False


def read_task_ranges(urls: str, tls: Tls | None, start_ts: int) -> list[tuple[bytes, bytes]] | None:
    """Return the raw key ranges of the task that started at `start_ts`, or None if there is none.

    Raise UsageError if PD does not answer.
    """
    try:
        for name, info in _pairs(urls, tls, _TASKS):
            if _start_ts(info) == start_ts:
                return list(_pairs(urls, tls, _RANGES + name + b"/")) or None
    except PdRouteMissingError:
        return None  # PD runs with enable-grpc-gateway = false
    return None


def _pairs(urls: str, tls: Tls | None, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys below `prefix`, which ends with a slash, without it, and their values."""
    start, end = prefix, prefix[:-1] + b"0"
    while True:
        bounds = {"key": start, "range_end": end}
        query = {name: base64.b64encode(key).decode() for name, key in bounds.items()}
        content = json.dumps({**query, "limit": _PAGE}).encode()
        page = ask_pd(urls, "/v3/kv/range", _read_page, tls, content)
        yield from ((each.key.removeprefix(prefix), each.value) for each in page.kvs)
        if not page.more or not page.kvs:
            return
        start = page.kvs[-1].key + b"\0"


def _read_page(document: object) -> _Page:
    try:
        return msgspec.convert(document, _Page)
    except msgspec.ValidationError as e:
        raise ValueError(f"the response is not a list of etcd's keys ({e})") from None


def _start_ts(info: bytes) -> int | None:
    try:
        fields = unknown_fields.UnknownFieldSet(empty_pb2.Empty.FromString(info))
    except DecodeError:
        return None
    listed = (fields[number] for number in range(len(fields)))
    return next((each.data for each in listed if each.field_number == _START_TS), None)
