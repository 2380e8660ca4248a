"""Read the records that imports and restores leave in a log, whose rows bypass it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec import Struct

from bkctl.pitr.log.schemas import FinishedJob
from bkctl.pitr.replay.evidence.point_restores import POINT_RESTORE, marked_loads
from bkctl.pitr.replay.evidence.restore_registry import registered_restores
from bkctl.pitr.replay.restored_tables import RestoredTables, is_created_by_br
from bkctl.pitr.replay.table_events import TableEvents, decode_json
from bkctl.pitr.replay.versions import LogWindow
from bkctl.tidb.schema.ingest_record import (
    INGEST_RECORDS,
    TEMPORARY_SUFFIX,
    IngestRecord,
)


class Load(Struct, frozen=True):
    """An import or restore that ingested rows into a table at about `ts`, bypassing the log.

    `overwrites` means that it may have replaced existing rows.
    """

    ts: int
    evidence: str
    loader: str = ""
    overwrites: bool = False

    @classmethod
    def by(cls, loader: str, ts: int, *, overwrites: bool = False) -> Load:
        """Return a `Load` for rows that the statement or command `loader` ingested at `ts`."""
        return cls(ts, f"{loader} loaded it after the base backup", loader, overwrites)


class RecordedLoads:
    """The loads that left a record in `log`, which may reach beyond the selected time `at`.

    `by_id` has them by table and partition ID. `logged` has, by the same IDs, when `restore --tidb`
    had filled a table by transactions. The loads of the `restored` tables are left out, because the
    log has their files.
    """

    def __init__(
        self,
        log: LogWindow,
        at: int,
        events: TableEvents,
        jobs: Sequence[FinishedJob],
        restored: RestoredTables,
    ) -> None:
        self.restored = restored
        self._log, self._at, self._events, self._jobs = log, at, events, jobs
        stored = (each.value for each in log.versions(*INGEST_RECORDS) if each.value)
        self._records = [decode_json(each, IngestRecord, log.log.where) for each in stored]
        self.logged = {each: e.ts for e in self._records if e.is_logged for each in e.ids}
        found: dict[int, list[Load]] = {}
        for ids, load in self._read():
            for each in ids:
                found.setdefault(each, []).append(load)
        self.by_id: Mapping[int, list[Load]] = found

    def _read(self) -> Iterator[tuple[Iterable[int], Load]]:
        restored = self.restored

        def lacking(ids: Iterable[int], ts: int, *, is_by_br: bool) -> list[int]:
            return [id for id in ids if not restored.explains(id, ts, is_by_br=is_by_br)]

        for each in self._jobs:
            query, ts = each.job.query, min(each.commit_ts, self._at)
            if is_created_by_br(each):
                created = lacking(each.job.resulting_ids, each.commit_ts, is_by_br=True)
                yield created, Load.by("br restore", ts)
            elif temporary := TEMPORARY_SUFFIX.findall(query):
                # The RENAME of --replace begins with the old tables.
                new = each.job.tables[-len(temporary) :]
                parts = (own for e in new for own in (e.id, *(part.id for part in e.partitions)))
                ingested = (own for own in parts if own not in self.logged)
                yield lacking(ingested, ts, is_by_br=False), Load.by("bkctl restore --tidb", ts)
        for restore in self._log.log.restores:
            first, last = restore.times.first, restore.times.last
            if last > self._log.start_ts:
                unread = [id for id in restore.table_ids if restored.by_id.get(id) is not restore]
                for ts in (first, max(first, min(last, self._at))):
                    load = Load.by(restore.command, ts, overwrites=restore.is_point)
                    yield unread, load
        for marked, loader, ts in marked_loads(self._events, self._jobs):
            yield marked, Load.by(loader, ts, overwrites=True)
        for ts, row in self._events.system_rows("tidb_import_jobs"):
            yield self._events.all_ids(int(row.get("table_id") or 0)), Load.by("IMPORT INTO", ts)
        yield from self._of_lightning()
        for ids, loader, first, last in registered_restores(self._log, self._events, self._jobs):
            is_point = loader == POINT_RESTORE
            own = list(ids) if is_point else lacking(ids, first, is_by_br=True)
            for ts in (first, max(first, min(last, self._at))):
                yield own, Load.by(loader, ts, overwrites=is_point)
        for record in self._records:
            if not record.is_logged:
                yield record.ids, Load.by("bkctl restore --as-new", record.ts, overwrites=True)

    def _of_lightning(self) -> Iterator[tuple[Iterable[int], Load]]:
        """Yield the parallel imports, which can add rows next to existing ones."""
        seen: set[tuple[bytes | None, int]] = set()
        for ts, row in self._events.lightning_rows():
            table_id = int(row.get("table_id") or 0)
            times = [ts]
            if (task := (row.get("task_id"), table_id)) not in seen:
                seen.add(task)
                if row.get("status") != b"initialized":  # It began before the base backup.
                    times.append(self._log.start_ts + 1)
            for each in times:
                load = Load.by("TiDB Lightning", each, overwrites=True)
                yield self._events.all_ids(table_id), load
