"""Find the statements in a log that empty or rewrite a table, and so hide its earlier commits."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from bkctl.keys import NO_KEYS, KeySet
from bkctl.pitr.log.backup import LogBackup, open_log
from bkctl.pitr.log.schemas import finished_jobs
from bkctl.pitr.replay.backup import ReplayRequest, replaying
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.read.chain_reader import BackupChoice, ChainReader, open_chain
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import StorageSpec
from bkctl.tidb.schema.identifiers import quoted
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.tablecodec import TABLE, TablePart, row_of
from tests.support.pitr.scenes import allowing_gaps


@dataclass(frozen=True)
class Accident:
    """The filter of a `table` that a statement empties or rewrites just after `before_ts`."""

    base: str
    table: str
    before_ts: int


def accidents(repository: Path, base: str, log_folder: Path, end_ts: int) -> Iterator[Accident]:
    """Yield the accidents of the user's tables between the backup `base` and `end_ts`."""
    log, chain = (
        open_log(LocalStorage(log_folder)),
        open_chain(LocalStorage(repository), base, None),
    )
    end_ts = min(end_ts, log.range.end_ts)
    if chain.end_ts >= end_ts:
        return
    jobs = (each.job for each in finished_jobs(log, chain.end_ts, end_ts, None))
    found = {(job.start_ts, job.table_id) for job in jobs if job.retires_table}
    found |= set(_rewrites(chain, LogWindow(log, chain.end_ts, end_ts)))
    known = _tables_at(repository, base, log, end_ts)
    system = {id for each in known if each.database.is_system for id in each.physical_ids}
    for ts, id in sorted(
        each for each in found if each[0] > chain.end_ts and each[1] not in system
    ):
        for table in _tables_at(repository, base, log, ts):
            is_of_br = table.database.name.startswith("__TiDB_BR_Temporary")
            if id in table.physical_ids and not (table.database.is_system or is_of_br):
                yield Accident(base, quoted(table.database.name, table.name), ts)


def _rewrites(base: ChainReader, log: LogWindow) -> Iterator[tuple[int, int]]:
    """Yield the time before each commit that replaces or deletes half of a table, and its ID."""
    commits: dict[int, dict[int, dict[bytes, bool]]] = defaultdict(lambda: defaultdict(dict))
    for each in log.versions(TABLE, b"u"):
        if row := row_of(each.key):
            commits[row[0]][each.commit_ts][each.key] = each.value is not None
    for id, own in commits.items():
        part = TablePart(id)
        live = {pair[0] for pair in base.pairs(part.prefix, part.end)}
        for ts, writes in sorted(own.items()):
            if live and 2 * len(live & writes.keys()) >= len(live):
                yield ts - 1, id
            live -= writes.keys()
            live |= {key for key, exists in writes.items() if exists}


def _tables_at(repository: Path, base: str, log: LogBackup, ts: int) -> list[TableInfo]:
    found: dict[int, TableInfo] = {}

    def select(tables: Sequence[TableInfo]) -> KeySet:
        found.update((each.id, each) for each in tables)
        return NO_KEYS

    choice = BackupChoice(StorageSpec("local", str(repository)), base, ts, gate=allowing_gaps())
    with replaying(ReplayRequest(choice, select), log):
        return list(found.values())
