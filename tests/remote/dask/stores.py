"""Provide the stores of a real three-node cluster for the Dask tests."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.real_stores import truth

# What the records of tikv1, tikv2 and tikv3 say.
STORE_IDS = FIRST_ID, SECOND_ID, _ = truth("txn-three")["store_ids"]


def write_cluster_file(path: Path, stores: Sequence[Path], ids: Sequence[int] = STORE_IDS) -> Path:
    """A file for --cluster."""
    lines = [f'{ids[int(store.name[-1]) - 1]} = "{store}"' for store in stores]
    path.write_text("\n".join(["[stores]", *lines, ""]))
    return path


def window_options(window: dict[str, Any]) -> list[object]:
    """The options that ask for a window of truth.json."""
    options: list[object] = ["--start-ts", window["start_ts"], "--end-ts", window["end_ts"]]
    for key in ("start_key", "end_key"):
        options += ["--" + key.replace("_", "-"), window[key]] if window[key] else []
    return options


def figures(document: dict[str, Any]) -> list[object]:
    """What a report and a window of truth.json have in common."""
    return [document[name] for name in ("total_kvs", "total_bytes", "crc64xor")]
