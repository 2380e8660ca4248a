"""Options and figures for the per-store backups of real clusters."""

from __future__ import annotations

from typing import Any

from tests.support.real_stores import truth


def window_of(name: str, data_set: str = "txn-three") -> dict[str, Any]:
    found: dict[str, Any] = next(w for w in truth(data_set)["windows"] if w["name"] == name)
    return found


def options_of(window: dict[str, Any]) -> dict[str, Any]:
    """Return the backup options for the time and key range of a `windows` entry in truth.json."""
    bounds = ("start_ts", "end_ts", "start_key", "end_key")
    return {name: window[name] for name in bounds if window[name] or name == "start_ts"}


def figures(report: Any) -> tuple[object, ...]:
    return report["total_kvs"], report["total_bytes"], report["crc64xor"]


ACKED = figures(window_of("acked"))
