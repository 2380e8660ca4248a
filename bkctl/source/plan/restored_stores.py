"""Refuse to read stores as of a time at which a restore has not given them their data."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.memcomparable import encode
from bkctl.codec.text.json_struct import decode
from bkctl.codec.tso import format_ts
from bkctl.errors import CorruptionError, UsageError
from bkctl.keys import ALL_KEYS, KeyRange
from bkctl.mvcc.format.keys import DATA_PREFIX, MAX_TS, split_versioned
from bkctl.process.files.reads import exists
from bkctl.process.files.small import open_regular
from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
from bkctl.source.plan.tidb_safe_point import from_each_store, latest_pairs
from bkctl.tidb.schema.restore_marks import (
    RestoreMark,
    check_after_restores,
    mark_range,
    parse_marks,
    unfinished_mark,
)
from bkctl.user_data import private
from bkctl.verdict.decision import way_out
from bkctl.verdict.kinds import Flag

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore
    from bkctl.raft.stores import Stores
    from bkctl.source.model.request import SourceRequest
    from bkctl.source.model.scope import Scope
    from bkctl.store.open_store import Source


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

    marks: list[RestoreMark] = []
    with _leaving_corruption_to_scan(scope, keys):
        for found in from_each_store(read, stores.sources, bounds):
            marks += found
    for source in stores.sources:
        ends = [] if source.place else _restored_ends(source.path / RECORD_NAME)
        if needs_start or ts not in ends:  # A directory has the state of each backup of its chain.
            marks += (RestoreMark(end, ALL_KEYS.span) for end in ends)
    check_after_restores(marks, scope.asked, ts)


def check_restore_finished[Request: SourceRequest](
    request: Request, stores: Stores, scope: Scope
) -> Request:
    """Raise UsageError if a restore of the whole cluster is unfinished, or was at `scope`'s end.

    With --skip-damaged, return `request` with all keys as uncertain instead.
    """
    mark = unfinished_mark(is_raw_v2=scope.is_raw and not scope.has_plain_keys)
    start, end = mark.start_key, mark.end_key
    # Restored versions have old timestamps, so an earlier snapshot is incomplete too.
    if _has_mark(stores, scope, start, MAX_TS):
        problem = "a restore into this cluster has not finished, so it lacks data"
        remedy = (
            "Wait for the restore, or continue it with --resume. To abandon it and keep the "
            "cluster as it is, run bkctl restore with its --storage and --pd, and with "
            f"--start-key {private(start.hex().upper())} --end-key {private(end.hex().upper())}"
        )
    elif _has_mark(stores, scope, start, scope.end_ts):
        problem = f"a restore into this cluster had not finished at {format_ts(scope.end_ts)}"
        remedy = "Specify a later time"
    else:
        return request
    if not request.source.salvages:
        raise UsageError(problem, remedy=remedy).advising(way_out(Flag.SKIP_DAMAGED))
    doubt = UncoveredKeys(ALL_KEYS.span, 0, problem)
    return replace(request, uncertain=(*request.uncertain, doubt))


def _has_mark(stores: Stores, scope: Scope, key: bytes, ts: int) -> bool:
    start, end = (e if scope.has_plain_keys else encode(e) for e in (key, key + b"\0"))
    bounds = DATA_PREFIX + start, DATA_PREFIX + end

    def read(source: OpenStore) -> list[tuple[bytes, bytes]]:
        return list(source.records("default" if scope.is_raw else "write", *bounds))

    is_set = False
    with _leaving_corruption_to_scan(scope, KeyRange(key, key + b"\0")):
        if scope.is_raw:
            found = from_each_store(read, stores.sources, bounds)
            records = sorted(each for own in found for each in own)
            values = (v for k, v in records if scope.has_plain_keys or split_versioned(k)[1] <= ts)
            is_set = next(values, b"").startswith(b"1")  # A delete of API V2 has only a flag.
        else:
            is_set = any(latest_pairs(stores.sources, key, key + b"\0", ts))
    if is_set:
        # A store that stopped during the restore keeps the mark after GC has removed it elsewhere.
        with suppress(CorruptionError):
            return all(from_each_store(read, _current_stores(stores, start, end), bounds))
    return is_set


def _leaving_corruption_to_scan(scope: Scope, marks: KeyRange) -> AbstractContextManager[None]:
    """Ignore that the keys of `marks` are corrupt, but only if the scan reads and reports them."""
    return suppress(CorruptionError) if scope.asked.has(marks) else nullcontext()


def _current_stores(stores: Stores, start: bytes, end: bytes) -> list[OpenStore]:
    """Return the intact stores whose replicas of the encoded keys were selected by a quorum."""
    if (regions := stores.regions) is None:
        return []
    ids = {each.id for each in regions.region_map.within(start, end)}
    ids -= {*regions.refused, *regions.minority}
    selected = (stores.sources[regions.numbers[each]] for each in ids)
    return [each for each in selected if each.run_on_host(_is_intact)]


def _is_intact(source: Source) -> bool:
    return not source.lost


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
