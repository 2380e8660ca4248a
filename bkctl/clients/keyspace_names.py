"""Looks up keyspaces by name in PD, the only component that knows the names.

    GET <pd>/pd/api/v2/keyspaces/<name>
    {"id": 4242, "name": "orders", "state": "ENABLED", ...}

Source: PD's `LoadKeyspace` handler.
"""

from __future__ import annotations

import re

from bkctl.clients.pd_server import PdRouteMissingError, ask_pd
from bkctl.errors import UsageError
from bkctl.regions.keyspace import MAX_KEYSPACE_ID
from bkctl.security import Tls

_PATH = "/pd/api/v2/keyspaces/"
_NAME = re.compile(r"[-A-Za-z0-9_]{1,64}")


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
        return ask_pd(urls, _PATH + name, read, tls)
    except PdRouteMissingError as pd_error:
        raise UsageError(
            f"--keyspace {name}: {pd_error}, or specify the keyspace by its ID, because PD before "
            "6.6 cannot look up names by HTTP"
        ) from None
    except UsageError as pd_error:
        raise UsageError(
            f"--keyspace {name}: {pd_error}, or specify the keyspace by its ID"
        ) from None
