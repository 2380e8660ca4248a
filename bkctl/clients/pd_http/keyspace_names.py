"""Looks up keyspaces by name in PD, the only component that knows the names.

    GET <pd>/pd/api/v2/keyspaces/<name>
    {"id": 4242, "name": "orders", "state": "ENABLED", ...}

    GET <pd>/pd/api/v2/keyspaces?limit=<count>&page_token=<first ID>
    {"keyspaces": [the same...], "next_page_token": "4243"}

Source: PD's `LoadKeyspace` and `LoadAllKeyspaces` handlers.
"""

from __future__ import annotations

import re
from functools import partial
from typing import Annotated

from msgspec import Meta, Struct

from bkctl.clients.pd_http.pd_server import PdRouteMissingError, ask_pd
from bkctl.codec.text.json_struct import convert
from bkctl.errors import UsageError
from bkctl.regions.keyspace import DEFAULT_KEYSPACE, MAX_KEYSPACE_ID, Keyspace, merge_keyspaces
from bkctl.security import Tls

_PATH = "/pd/api/v2/keyspaces"
_PAGE_SIZE = 1000
_NAME = re.compile(r"[-A-Za-z0-9_]{1,64}")


class _Page(Struct, frozen=True):
    keyspaces: list[Keyspace] | None
    next_page_token: Annotated[str, Meta(pattern=r"\A[0-9]{0,8}\Z")] = ""


class _Cluster(Struct, frozen=True):
    id: int


def check_cluster_id(urls: str, cluster_id: int, tls: Tls | None = None) -> None:
    """Raise UsageError unless the PD at `urls` answers, and belongs to cluster `cluster_id`."""
    found = ask_pd(urls, "/pd/api/v1/cluster", lambda answer: convert(answer, _Cluster).id, tls)
    if found != cluster_id:
        raise UsageError(f"PD belongs to cluster {found}, not {cluster_id}; check --pd")


def fetch_keyspaces(urls: str, tls: Tls | None = None) -> tuple[Keyspace, ...]:
    """Fetch all keyspaces from PD, in ID order; raise UsageError if all servers fail."""
    found, start = [DEFAULT_KEYSPACE], 0
    while True:
        path = f"{_PATH}?limit={_PAGE_SIZE}&page_token={start}"
        try:
            page = ask_pd(urls, path, partial(_read_page, start), tls)
        except PdRouteMissingError:
            if start:
                raise
            return (DEFAULT_KEYSPACE,)  # PD before 6.6 cannot create any other.
        found += page.keyspaces or ()
        if not page.next_page_token:
            return merge_keyspaces([found])
        start = int(page.next_page_token)


def _read_page(start: int, document: object) -> _Page:
    try:
        page = convert(document, _Page)
    except ValueError as e:
        raise ValueError(f"the response is not a list of keyspaces ({e})") from None
    if page.next_page_token and int(page.next_page_token) <= start:
        raise ValueError("the response repeats a page of the list of keyspaces")
    return page


def fetch_keyspace_id(urls: str, name: str, tls: Tls | None = None) -> int:
    """Fetch the ID of the keyspace `name` from PD.

    `urls` is a comma-separated list of PD addresses, which are tried in order. Raise UsageError
    with each server's error if all fail.
    """
    if _NAME.fullmatch(name) is None:
        raise UsageError(
            f"invalid --keyspace {name!a}: expected an ID from 0 to {MAX_KEYSPACE_ID}, or a name "
            "that consists of letters, digits, - and _"
        )

    def read(document: object) -> int:
        fields = document if isinstance(document, dict) else {}
        number = fields.get("id")
        if not isinstance(number, int) or isinstance(number, bool):
            raise ValueError(
                "the response contains no keyspace ID, so the server is probably not PD"
            )
        if not 0 <= number <= MAX_KEYSPACE_ID:
            raise ValueError(
                f"the response contains the invalid keyspace ID {number}; PD's keyspace IDs "
                f"range from 0 to {MAX_KEYSPACE_ID}"
            )
        if fields.get("name", name) != name:
            raise ValueError(
                "the response describes a different keyspace than the one that was requested "
                "from PD"
            )
        return number

    try:
        return ask_pd(urls, f"{_PATH}/{name}", read, tls)
    except PdRouteMissingError as pd_error:
        raise UsageError(
            f"--keyspace {name}: {pd_error}, or specify the keyspace by its ID, because PD before "
            "6.6 cannot look up names by HTTP"
        ) from None
    except UsageError as pd_error:
        raise UsageError(
            f"--keyspace {name}: {pd_error}, or specify the keyspace by its ID"
        ) from None
