"""Provide the stores of a real three-node cluster for the Dask tests."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.real_stores import truth

# The IDs of the stores in the directories tikv1, tikv2 and tikv3.
STORE_IDS = FIRST_ID, SECOND_ID, _ = truth("txn-three")["store_ids"]


def write_cluster_file(path: Path, stores: Sequence[Path], ids: Sequence[int] = STORE_IDS) -> Path:
    """Write a --cluster file that lists `stores`, and return its path."""
    lines = [f'{ids[int(store.name[-1]) - 1]} = "{store}"' for store in stores]
    path.write_text("\n".join(["[stores]", *lines, ""]))
    return path


def window_options(window: dict[str, Any]) -> list[object]:
    """Return the backup options for the time range and key range of an entry in truth.json."""
    options: list[object] = ["--start-ts", window["start_ts"], "--end-ts", window["end_ts"]]
    for key in ("start_key", "end_key"):
        options += ["--" + key.replace("_", "-"), window[key]] if window[key] else []
    return options


def figures(document: dict[str, Any]) -> list[object]:
    """Return the key count, byte count and checksum of a report or an entry in truth.json."""
    return [document[name] for name in ("total_kvs", "total_bytes", "crc64xor")]
