"""Refuse to read stores as of a time before the backup from which they were restored."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.codec.json_struct import decode
from bkctl.codec.memcomparable import encode
from bkctl.errors import UsageError
from bkctl.keys import ALL_KEYS
from bkctl.mvcc.format.keys import DATA_PREFIX, split_versioned
from bkctl.process.files.reads import exists
from bkctl.process.files.small import open_regular
from bkctl.source.plan.tidb_safe_point import from_each_store
from bkctl.tidb.schema.restore_marks import (
    RestoreMark,
    check_after_restores,
    mark_range,
    parse_marks,
)

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore
    from bkctl.raft.stores import Stores
    from bkctl.source.model.scope import Scope

RECORD_NAME = "bkctl-restore.txt"
"""The file in a directory of `restore --to`, whose first line lists the restored backups."""
MAX_RECORD_HEAD = 16 << 20


class _Backup(Struct):
    end_ts: int | None


class _Head(Struct):
    backups: tuple[_Backup, ...]


def check_has_history(stores: Stores, scope: Scope, *, needs_start: bool) -> None:
    """Raise UsageError if the stores were restored from a backup that is later than `scope`.

    With `needs_start`, that also holds for the start of its time range.
    """
    if scope.has_plain_keys:
        return
    ts, keys = scope.start_ts if needs_start else scope.end_ts, mark_range(is_raw=scope.is_raw)
    bounds = DATA_PREFIX + encode(keys.start_key), DATA_PREFIX + encode(keys.end_key)

    def read(source: OpenStore) -> list[RestoreMark]:
        records = source.records("default" if scope.is_raw else "write", *bounds)
        return list(parse_marks(split_versioned(key)[0] for key, _ in records))

    marks = [each for found in from_each_store(read, stores.sources) for each in found]
    for source in stores.sources:
        ends = [] if source.place else _restored_ends(source.path / RECORD_NAME)
        if needs_start or ts not in ends:  # A directory has the state of each backup of its chain.
            marks += (RestoreMark(end, ALL_KEYS.span) for end in ends)
    check_after_restores(marks, scope.asked, ts)


def _restored_ends(path: Path) -> list[int]:
    """Return the end timestamps of the backups in a directory's restore record, if it has one."""
    if not exists(path):
        return []
    try:
        with open(open_regular(path), "rb") as record:
            head = decode(record.readline(MAX_RECORD_HEAD), _Head)
    except (OSError, ValueError) as e:
        raise UsageError(
            f"{path}: cannot read from which backup the directory was restored ({e}); check the "
            "file, or remove it to read the directory as of any time"
        ) from None
    return [each.end_ts or 0 for each in head.backups]
