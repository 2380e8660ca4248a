"""Keeps restored rows out of the reach of tables that they are not of.

TiDB finds rows by the id of their table alone, and each cluster counts ids for itself, from 1 on,
under the key NextGlobalID. So rows may come only to where ids mean what they meant when the backup
was taken: into a cluster in which no TiDB has started yet, with that counter and all schemas; or
beside the same schemas, as long as they are as an earlier restore left them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import astuple

from bkctl.errors import ClusterError, UsageError
from bkctl.repository.backupmeta.br_compat import FULL
from bkctl.repository.backupmeta.key_set import KeyRange, KeySet
from bkctl.repository.catalog.chain_coverage import link_of
from bkctl.repository.catalog.listing import open_backup
from bkctl.repository.catalog.summary import BackupSummary
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.restore.cluster.preflight import Layout, Reader
from bkctl.restore.plan import RestorePlan
from bkctl.storage.base import Storage
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.tablecodec import META, META_END, SCHEMAS, SCHEMAS_END, string_key, table_prefix
from bkctl.tikv.pd import PdClient

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher

_COUNTER = string_key(b"NextGlobalID")
_COUNTER_ALONE = KeyRange(_COUNTER, _COUNTER + b"\0")
# No text is among them: behind the `t` comes a byte of 80 or more.
_ROWS = KeyRange(table_prefix(0), table_prefix((1 << 63) - 1))
_COUNTED = KeySet.of([KeyRange(SCHEMAS, SCHEMAS_END), _ROWS])
OF_TIDB = KeySet.of([KeyRange(META, META_END), _ROWS])
_BY_TIDB = "with --tidb HOST:PORT, tables come under new ids (docs/undo.md)"


class TableIds(Struct, frozen=True):
    """What a plan has of a TiDB: any key that one might read, and any that has a table's id.

    `counted_at` are the commits (TSOs) of NextGlobalID that its backups have, oldest first;
    `has_counter` tells that it is restored, too. `is_foreign` says that ids were given out by a
    counter that the backups may not have.
    """

    has_any: bool
    has_ids: bool
    has_counter: bool
    counted_at: tuple[int, ...]
    is_foreign: bool
    end_ts: int

    @classmethod
    def of(cls, plan: RestorePlan, storage: Storage, cipher: Cipher | None) -> TableIds:
        """Read it out of the backups; raises CorruptionError, StorageError."""
        if plan.chain[-1].facts.mode == "raw":
            return cls(False, False, False, (), False, plan.end_ts)
        backups = []
        for backup in plan.chain:
            backup_dir = open_backup(storage, backup.name)
            backups.append(BackupSnapshot(backup_dir, backup_dir.read_meta().files, cipher))
        wanted = KeySet.of(planned.keys for planned in plan.files)
        counted_at = tuple(
            version.commit_ts
            for backup in backups
            for version in backup.versions(_COUNTER, _COUNTER + b"\0", ahead=False)
        )
        return cls(
            any(_has_any(backup, wanted & OF_TIDB) for backup in backups),
            any(_has_any(backup, wanted & _COUNTED) for backup in backups),
            bool(counted_at) and wanted.has(_COUNTER_ALONE),
            counted_at,
            not counted_at and not _is_without_tidb(plan.chain[0], storage),
            plan.end_ts,
        )

    def check(self, pd: PdClient, layout: Layout) -> None:
        """Raise UsageError if a TiDB of the cluster would show the rows in other tables."""
        if problem := self._problem(pd, layout):
            raise UsageError(problem)

    def check_again(self, pd: PdClient, layout: Layout) -> None:
        """Raise ClusterError if a TiDB has started while the rows came."""
        if problem := self._problem(pd, layout):
            raise ClusterError(f"while data was restored, {problem}; the cluster must be made anew")

    def _problem(self, pd: PdClient, layout: Layout) -> str:
        if not self.has_any:
            return ""
        now = Reader(layout, pd, pd.tso())
        if counter_in(now) is not None:
            if self._is_as_restored(pd, layout, now):
                return ""
            return (
                "TiDB's schemas are in the cluster already, and tables there have, or will get, "
                "the ids of those in the backup, and so their rows; restore into a cluster in "
                f"which TiDB has never started; {_BY_TIDB}"
            )
        is_of_tidb = self.counted_at or self.is_foreign
        if self.has_counter or not self.has_ids or not is_of_tidb:
            return ""
        instead = (
            "restore the whole backup, or its keys from 6D to 6E before these; "
            if self.counted_at
            else ""
        )
        return (
            "without TiDB's schemas, the backup's rows would show up in whatever tables get their "
            f"ids next; {instead}{_BY_TIDB}"
        )

    def _is_as_restored(self, pd: PdClient, layout: Layout, now: Reader) -> bool:
        """Whether the cluster's schemas are the backups' own, and no TiDB has started with them."""
        counter = counter_in(now)
        if not any(
            counter_in(Reader(layout, pd, ts)) == counter != counter_in(Reader(layout, pd, ts - 1))
            for ts in self.counted_at
        ):
            return False
        then = Reader(layout, pd, self.end_ts)
        return all([*now.pairs(*keys)] == [*then.pairs(*keys)] for keys in _settings(now))


def counter_in(reader: Reader, keyspace: bytes = b"") -> bytes | None:
    """What a TiDB of the cluster has counted ids up to; None if there never was any.

    `keyspace` is the prefix of a keyspace of API V2 that may have a TiDB of its own.
    """
    key = keyspace + _COUNTER
    return next((value for _, value in reader.pairs(key, key + b"\0")), None)


def _is_without_tidb(oldest: BackupSummary, storage: Storage) -> bool:
    """Whether a chain without NextGlobalID would have it if there had been a TiDB."""
    backup_dir = open_backup(storage, oldest.name)
    meta, report = backup_dir.read_meta(), backup_dir.read_report()
    covered = link_of(backup_dir, meta, report, oldest.facts.window).in_full
    return oldest.facts.layout != FULL and covered.has(_COUNTER_ALONE)


def _has_any(backup: BackupSnapshot, keys: KeySet) -> bool:
    versions = (backup.versions(*astuple(each), ahead=False) for each in keys.ranges)
    return any(next(found, None) is not None for found in versions)


def _settings(reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    """The keys of the table mysql.tidb, into which every TiDB writes once a minute."""
    schemas = SchemaReader(reader.pairs)
    for database in schemas.databases:
        for table in schemas.tables(database) if database.name == "mysql" else ():
            if table.name.lower() == "tidb":
                yield table_prefix(table.id), table_prefix(table.id + 1)
