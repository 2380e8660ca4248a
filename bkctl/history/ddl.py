"""Lists the DDL statements that finished during the time range of a change history."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import msgspec
from msgspec import Struct

from bkctl.errors import CorruptionError
from bkctl.history.model import History
from bkctl.history.schemas import PhysicalTable
from bkctl.process.phases import phase
from bkctl.tidb.schema.ddl_jobs import ALTER_TABLE_MODE, HISTORY, REFRESH_META, DdlJob
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import hash_range

# These jobs come from no statement, and TiDB stores the word "skip" in its place.
_INTERNAL = {
    ALTER_TABLE_MODE: "an import or a restore locked or unlocked",
    REFRESH_META: "br restore point reloaded the definition of",
}


class Ddl(Struct, frozen=True, order=True):
    """A DDL statement or, if two backups are compared, a description of a schema difference.

    Its job ended at `commit_ts`, and took effect some time before. As of `restore_ts`, it had not
    been submitted, so a restore to that time has neither its effect nor a job that would repeat it.
    """

    commit_ts: int
    database: str
    statement: str
    restore_ts: int


class _JobWithNames(DdlJob, frozen=True):
    schema_name: str = ""
    table_name: str = ""


@phase("reading the DDL history")
def list_ddl(
    history: History, tables: Sequence[PhysicalTable], wanted: TableFilter | None
) -> list[Ddl]:
    """Return the DDL statements on the selected `tables` or on entire databases, oldest first."""
    if history.is_net:
        return sorted(set(_net_effects(history, tables)))
    names = {each.info.id: each.info.full_name for table in tables for each in table.definitions}
    found = []
    for each in history.changed(*hash_range(HISTORY)):
        for version in each.versions:
            if version.value is None or version.is_lock:
                continue
            job = _decode(version.value)
            is_wanted = (
                wanted is None
                or not job.table_id
                or not names.keys().isdisjoint({job.table_id, *job.resulting_ids})
                or wanted.takes(job.schema_name, job.table_name)
            )
            if job.has_succeeded and is_wanted:
                statement = _statement(job, names)
                # The transaction that submits a job begins at its `start_ts`, and commits later.
                before = job.start_ts or history.start_ts
                found.append(Ddl(version.commit_ts, job.schema_name, statement, before))
    return sorted(found)


def _statement(job: _JobWithNames, names: Mapping[int, str]) -> str:
    if job.type in _INTERNAL:
        unnamed = f"the table with ID {job.table_id}" if job.table_id else "the database"
        return f"({_INTERNAL[job.type]} {names.get(job.table_id, unnamed)})"
    return job.query or f"(DDL job of type {job.type} on {job.table_name})"


def _decode(value: bytes) -> _JobWithNames:
    try:
        return msgspec.json.decode(value, type=_JobWithNames)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as e:
        raise CorruptionError(f"cannot read TiDB's DDL history: invalid DDL job ({e})") from None


def _net_effects(history: History, tables: Sequence[PhysicalTable]) -> Iterator[Ddl]:
    for table in tables:
        first, last = table.definitions[0], table.definitions[-1]
        name = last.info.physical_names[table.id]
        if table.until is not None:
            effect = f"({name} was dropped or truncated)"
        elif first.since > history.start_ts:
            effect = f"({name} was created or truncated)"
        elif first is not last:
            effect = f"({last.info.full_name} was altered)"
        else:
            continue
        yield Ddl(history.end_ts, last.info.database.name, effect, history.start_ts)
