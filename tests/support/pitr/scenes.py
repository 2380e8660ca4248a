"""Tables, backups and a log in which a test can leave gaps."""

from __future__ import annotations

import json
from pathlib import Path

from bkctl.codec.proto import backup_pb2
from bkctl.history.sources.log import log_history
from bkctl.keys import ALL_KEYS, KeySet
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.damage import LogSalvage
from bkctl.pitr.replay.backup import ReplayRequest, replaying, select_keys
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.chain_reader import BackupChoice, open_chain
from bkctl.repository.read.gate import ReadGate
from bkctl.storage.local import LocalStorage
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.tidb.tablecodec import TablePart, hash_range
from bkctl.user_data import unmarked
from bkctl.verdict.decision import Verdict
from bkctl.verdict.kinds import Flag
from tests.support.br.archives import BrArchive, schema
from tests.support.br.log_writer import LogWriter
from tests.support.br.table_backups import CREATE_TABLE, ddl_job, row_key, table_info
from tests.support.handmade_backups import put

# `full` and `plain` have the rows 1 and 2 in the base; `full` and `empty` have an index.
FULL, PLAIN, EMPTY, BARE, NEW = 5, 6, 7, 8, 20
NAMES = {FULL: "full", PLAIN: "plain", EMPTY: "empty", BARE: "bare", NEW: "new"}
BASE_TS, END_TS = 10, 100


def allowing_gaps() -> ReadGate:
    return ReadGate(Verdict([Flag.ALLOW_GAPS]))


def definition(table_id: int) -> dict:
    index = {"id": 1, "idx_name": {"O": "k", "L": "k"}, "state": 5}
    indexes = [index] if table_id in (FULL, EMPTY) else None
    return table_info(NAMES[table_id], table_id) | {"index_info": indexes}


def entry(table_id: int, name: object) -> bytes:
    return TablePart(table_id, 1).prefix + str(name).encode()


class Scene:
    """A base backup and a log. Unless the task `is_filtered`, the log has an index entry."""

    def __init__(self, folder: Path, *, is_filtered: bool = False) -> None:
        self.folder, self.cluster = folder, None
        self.backup("base", BASE_TS, {FULL: {1: 2, 2: 2}, PLAIN: {1: 2, 2: 2}})
        self.log = LogWriter(folder / "log", 5)
        if not is_filtered:
            self.insert(FULL, 50, 12)

    def backup(
        self,
        name: str,
        end_ts: int,
        rows: dict[int, dict[int, int]],
        tables: tuple[int, ...] = (FULL, PLAIN, EMPTY, BARE),
    ) -> None:
        """Write a backup of {table ID: {handle: commit timestamp}}."""
        archive = BrArchive(self.folder / "repo" / name, end_version=end_ts)
        for table_id in tables:
            info, part = json.dumps(definition(table_id)).encode(), TablePart(table_id)
            archive.meta.schemas.append(backup_pb2.Schema(db=schema("shop").db, table=info))
            own = rows.get(table_id, {}).items()
            if 50 in rows.get(table_id, ()):
                index = TablePart(table_id, 1)
                entries = [put(entry(table_id, 50), 12, b"0", 11)]
                archive.add("write", entries, (index.prefix, index.end))
            if records := [
                put(row_key(table_id, n), ts, b"old" if ts <= BASE_TS else b"new", ts - 1)
                for n, ts in own
            ]:
                archive.add("write", records, (part.prefix, part.end))
        archive.publish()

    def write(self, table_id: int, handle: int, ts: int) -> None:
        self.log.put(row_key(table_id, handle), b"new", ts - 1, ts)

    def insert(self, table_id: int, handle: int, ts: int) -> None:
        self.write(table_id, handle, ts)
        self.log.put(entry(table_id, handle), b"0", ts - 1, ts)

    def delete(self, table_id: int, handle: int, ts: int) -> None:
        self.log.delete(row_key(table_id, handle), ts - 1, ts)

    def create(self, query: str = "", **job: object) -> None:
        self.log.meta(b"DB:2", b"Table:%d" % NEW, definition(NEW), 14)
        self.log.job(1, ddl_job(CREATE_TABLE, NEW, NEW, 13) | {"query": query} | job, 15)

    def allocate(self, table_id: int, value: int, ts: int) -> None:
        self.log.put(hash_range(b"DB:2", b"TID:%d" % table_id)[0], b"%d" % value, ts - 1, ts)

    def gaps(self, at: int = END_TS, salvage: LogSalvage | None = None) -> str:
        """Return the reasons for which a replay lacks keys."""
        spec = StorageSpec("local", str(self.folder / "repo"))
        gate = allowing_gaps()
        request = ReplayRequest(BackupChoice(spec, "base", at, gate=gate), select_keys(None))
        log = self._open().salvaging(salvage) if salvage else self._open()
        with replaying(request, log, self.cluster) as replay:
            self.warnings, self.notices = replay.warnings, list(gate.verdict.notices)
            with open_storage(replay.storage) as storage:
                uncertain = open_chain(storage, replay.name, None).uncertain(ALL_KEYS)
            self.uncertain = KeySet.of(each.keys for each in uncertain)
            return unmarked("\n".join(gap.reason for gap in replay.gaps))

    def doubted(self, table_id: int, start_ts: int = BASE_TS) -> list[int]:
        """Return the handles of the changed rows whose old values are doubtful."""
        repository, rows = LocalStorage(self.folder / "repo"), TablePart(table_id)
        with log_history(repository, self._open(), start_ts, None, cluster=self.cluster) as history:
            return [each.key[-1] for each in history.changed(rows.prefix, rows.end) if each.doubt]

    def corrupt_base(self, table_id: int, backup: str = "base") -> None:
        with LocalStorage(self.folder / "repo") as storage:
            files = open_chain(storage, backup, None).files
            (name,) = (each.name for each in files if keys_of_ids([table_id]).meets(each.keys))
        path = self.folder / "repo" / backup / name
        path.write_bytes(bytes(path.stat().st_size))

    def _open(self):
        return open_log(LocalStorage(self.log.finish(END_TS)))
