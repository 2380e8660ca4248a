"""Reads keys from the etcd in PD, through its HTTP gateway."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator

import msgspec
from msgspec import Struct

from bkctl.clients.pd_server import ask_pd
from bkctl.security import Tls


class _Pair(Struct, frozen=True):
    key: bytes
    value: bytes = b""


class _Page(Struct, frozen=True):
    kvs: list[_Pair] = []
    more: bool = False


def read_pairs(
    urls: str, tls: Tls | None, prefix: bytes, limit: int = 4096
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the etcd keys under `prefix`, with the prefix removed, and their values.

    `prefix` must end with a slash.

    A request asks for `limit` keys. Raise PdRouteMissingError if PD has the gateway turned off.
    """
    start, end = prefix, prefix[:-1] + b"0"
    while True:
        bounds = {"key": start, "range_end": end}
        query = {name: base64.b64encode(key).decode() for name, key in bounds.items()}
        content = json.dumps({**query, "limit": limit}).encode()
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
