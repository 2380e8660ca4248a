"""Refuse the records that Titan wrote with TiKV's former `gc-merge-rewrite` setting.

With it, Titan's GC wrote merge operands instead of blob indexes, and merging could leave a blob
index for file 0 in place of a deletion. TiKV writes no other merge operands, and since 6.1 it does
not read these. Source: src/blob_index_merge_operator.h in the Titan of TiKV 5.
"""

from __future__ import annotations

from pathlib import Path

from bkctl.errors import SourceError

DELETION_MARKER = 0
"""The blob file number that marks a deleted key."""


def is_merge_failure(rocksdb_message: str) -> bool:
    """Return whether a RocksDB error says that a record needs a merge operator."""
    return "merge_operator" in rocksdb_message


def merge_rewrite_error(source: Path) -> SourceError:
    """Return the error for the store `source`, which has merge operands or deletion markers."""
    return SourceError(
        f"{source}: unsupported store: it has merge records, which TiKV before 6.1 writes if "
        "Titan's gc-merge-rewrite is enabled; back it up through the running cluster with br"
    )
