"""Find the tables of br's restores by the rows that br writes into the database `mysql`.

    tidb_restore_registry   a row while a restore runs or can be resumed, with its filter
    tidb_pitr_id_map        the IDs into which `br restore point` replays a log, unless br keeps its
                            checkpoints in an external storage

A filter also matches tables that are not in the restored backup, so it counts only for the tables
that appeared during the restore.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Set
from contextlib import suppress
from datetime import UTC, datetime

from google.protobuf.message import DecodeError
from msgspec import Struct

from bkctl.codec.proto.log_backup_pb2 import RestoredIds
from bkctl.codec.tso import compose
from bkctl.pitr.log.schemas import FinishedJob
from bkctl.pitr.replay.evidence.point_restores import POINT_RESTORE
from bkctl.pitr.replay.table_events import TableEvents
from bkctl.pitr.replay.versions import LogWindow
from bkctl.tidb.schema.meta_reader import ALL_TABLES, SYSTEM_DATABASES
from bkctl.tidb.table_filter import TableFilter

# br's own databases, which hold its checkpoints and the system tables of a backup.
_OF_BR = "__tidb_br_temporary_"
_REGISTRY = "tidb_restore_registry"
_FILTER_SEPARATOR = "\x1f"
_MINUTE = compose(60_000, 0)


class _Run(Struct):
    """A restore that was registered at `first`. `last` is the last sign that it was running."""

    loader: str
    rules: Sequence[str]
    first: int
    last: int


def registered_restores(
    log: LogWindow, events: TableEvents, jobs: Sequence[FinishedJob]
) -> Iterator[tuple[Set[int], str, int, int]]:
    """Yield (table and partition IDs, command, first time, last time) for each restore in `log`."""
    runs = _runs(events)
    for run_id, ts, ids in _id_maps(events):
        run = runs.get(run_id)
        yield ids, POINT_RESTORE, ts, ts if run is None else run.last
    by_statement = {id for each in jobs if each.job.creates_tables for id in each.job.resulting_ids}
    for run in runs.values():
        wanted = TableFilter.of_recorded(run.rules) if any(run.rules) else None
        for table in events.tables(ALL_TABLES):
            database = table.database
            if table.problem or _is_own(database.name) or table.id in by_statement:
                continue  # The DDL job says whether br created the table.
            if wanted is not None and not wanted.takes(database.name, table.name):
                continue
            for ts, shape in events.shapes(table.id)[:1]:
                # br renews its row every minute, and deletes it at the end.
                if run.first <= (ts or shape.update_timestamp) <= run.last + _MINUTE:
                    first = max(ts, log.start_ts + 1)
                    yield events.all_ids(table.id), run.loader, first, run.last


def has_registry(events: TableEvents) -> bool:
    """Return whether the registry can be read, which needs its definition in the base backup."""
    return _REGISTRY in events.system_tables


def point_restore_times(events: TableEvents) -> list[tuple[int, int]]:
    """Return the first and the last time at which each `br restore point` may have been running."""
    return [
        (e.first, e.last + _MINUTE) for e in _runs(events).values() if e.loader == POINT_RESTORE
    ]


def _runs(events: TableEvents) -> dict[bytes, _Run]:
    found: dict[bytes, _Run] = {}
    for ts, row in events.system_rows(_REGISTRY):
        loader = POINT_RESTORE if row.get("cmd") == b"Point Restore" else "br restore"
        rules = (row.get("filter_strings") or b"").decode(errors="replace").split(_FILTER_SEPARATOR)
        first = ts
        # Only this column shows a start before the base backup.
        with suppress(ValueError):
            started = datetime.fromisoformat((row.get("task_start_time") or b"").decode())
            seconds = int(started.replace(tzinfo=UTC).timestamp())
            first = min(ts, compose(max(0, seconds) * 1000))
        found.setdefault(row.get("id") or b"", _Run(loader, rules, first, ts)).last = ts
    return found


def _id_maps(events: TableEvents) -> Iterator[tuple[bytes, int, Set[int]]]:
    """Yield (the restore's ID, commit time, table and partition IDs) for each saved map."""
    maps: list[tuple[bytes, int, list[bytes]]] = []
    segments: dict[tuple[bytes | None, ...], list[bytes]] = {}
    for ts, row in sorted(events.system_rows("tidb_pitr_id_map"), key=lambda each: each[0]):
        key = tuple(row.get(each) for each in ("restore_id", "restored_ts", "upstream_cluster_id"))
        if row.get("segment_id") == b"0":
            segments[key] = []
            maps.append((key[0] or b"", ts, segments[key]))
        segments.get(key, []).append(row.get("id_map") or b"")
    for run_id, ts, own in maps:
        try:
            databases = RestoredIds.FromString(b"".join(own)).databases
        except DecodeError:
            continue  # br replays nothing before it has saved all segments.
        tables = (
            table
            for each in databases
            if not (each.filtered_out or _is_own(each.name.decode(errors="replace")))
            for table in each.tables
            if not table.filtered_out
        )
        yield run_id, ts, {e.restored_id for own in tables for e in (own.id, *own.partitions)}


def _is_own(database: str) -> bool:
    return database.lower() in SYSTEM_DATABASES or database.lower().startswith(_OF_BR)
