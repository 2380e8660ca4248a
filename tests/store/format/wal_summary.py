"""Summarize a WAL file on disk with the record-by-record reader."""

from __future__ import annotations

from pathlib import Path

from bkctl.sst.format.file_reader import FileReader
from bkctl.store.format.wal_reader import WalProgress, WalSummary, valid_prefix


def read_wal(path: Path, number: int) -> WalSummary:
    progress = WalProgress()
    with FileReader(path) as file:
        list(valid_prefix(file, number, progress))
    return progress.summary
