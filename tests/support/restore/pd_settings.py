"""Write TiDB's settings, and read what a restore did with them."""

from __future__ import annotations

import json
from typing import Any

from tests.support.console import Outcome
from tests.tidb.made import PUBLIC, MadeTidb, meta_key, name_of


def put_entry(tidb: MadeTidb, key: bytes, number: int, name: str, **options: Any) -> None:
    """Store a resource group or a placement policy."""
    field = b"%s:%d" % (b"Policy" if key == b"Policies" else b"RG", number)
    document = {"id": number, "name": name_of(name), "state": PUBLIC, **options}
    tidb.put(meta_key(key, field), b"\0" + json.dumps(document).encode())


def statuses(outcome: Outcome) -> dict[str, str]:
    items = outcome.document["settings"]["items"]
    return {f"{each['kind']} {each['name']}": each["status"] for each in items}
