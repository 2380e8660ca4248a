"""Compare the results of a rescue with --topology and with --db."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

_VERDICT = "status", "regions", "total_kvs", "expected_exit_code"
_STORE_VERDICT = "state", "store_id", "replicas", "needs_rebuild", "used"
_PLACES = {"--db", "--topology", "--exclude-host", "--ssh-accept-new", "--storage"}
"""The options that differ by design. Each store's `used` says whether the command reads it."""


def doctor_results(document: Mapping[str, Any], exit_code: int | None) -> dict[str, str]:
    """Return the doctor's verdict and advice, without the places of the stores."""
    found = {name: document[name] for name in _VERDICT}
    found["exit"] = exit_code
    found["stores"] = [[store[name] for name in _STORE_VERDICT] for store in document["stores"]]
    found["remove_store"] = (document["remove_store"] or {}).get("store_id")
    found["pd_recover"] = (document["pd_recover"] or {}).get("alloc_id")
    found["options"] = _without_places(document["arguments"] or ())
    return {f"doctor-{name}": json.dumps(value) for name, value in found.items()}


def _without_places(arguments: Sequence[str]) -> list[str]:
    kept, option = [], ""
    for word in arguments:
        if word.startswith("--"):
            option = word.partition("=")[0]
        if option not in _PLACES:
            kept.append(word)
    return kept


def differences(local: Mapping[str, str], remote: Mapping[str, str]) -> dict[str, str]:
    """Describe each result that differs or that only one rescue has, by its name."""
    return {
        name: f"{remote.get(name)}, but with --db {local.get(name)}"
        for name in sorted({*local, *remote})
        if local.get(name) != remote.get(name)
    }
