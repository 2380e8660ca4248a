"""Prevents restored rows from appearing in unrelated tables that have the same table ID.

TiDB finds rows by table ID alone, and each cluster allocates its own IDs, starting at 1, from the
meta key NextGlobalID. Rows can therefore be restored only where the IDs mean the same as in the
backup: into a cluster in which TiDB has never started, together with that counter and all schemas;
or into a cluster that has the same schemas, unchanged since an earlier restore.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import astuple

from bkctl.clients.pd import PdClient
from bkctl.errors import ClusterError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.repository.backupmeta.br_compat import FULL
from bkctl.repository.catalog.chain_coverage import link_of
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.listing import open_backup
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.repository.read.chain_damage import keys_of
from bkctl.restore.cluster.checks.preflight import Layout, Reader
from bkctl.restore.plan import RestorePlan, to_export
from bkctl.storage.base import Storage
from bkctl.tidb.schema.meta_reader import SchemaReader
from bkctl.tidb.tablecodec import META, META_END, SCHEMAS, SCHEMAS_END, string_key, table_prefix
from bkctl.verdict.kinds import Flag

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_COUNTER = string_key(b"NextGlobalID")
_COUNTER_ALONE = KeyRange(_COUNTER, _COUNTER + b"\0")
# This range has no text keys: the byte after `t` is 0x80 or higher.
_ROWS = KeyRange(table_prefix(0), table_prefix((1 << 63) - 1))
_COUNTED = KeySet.of([KeyRange(SCHEMAS, SCHEMAS_END), _ROWS])
TIDB_KEYS = KeySet.of([KeyRange(META, META_END), _ROWS])
_BY_TIDB = (
    "to restore tables under new IDs into a running TiDB, use --tidb HOST:PORT "
    "(docs/restore-tables.md)"
)


class TableIds(Struct, frozen=True):
    """Detects whether the table IDs in a backup would collide with those of the target cluster.

    TiDB allocates table IDs from a counter, which it stores in the meta key NextGlobalID. The
    fields describe the data that is being restored:

    - `has_any`: it includes keys that TiDB might read.
    - `has_ids`: it includes keys that contain table IDs.
    - `has_counter`: it includes NextGlobalID.
    - `counted_at`: the commit timestamps of NextGlobalID in the backups, oldest first.
    - `is_foreign`: its table IDs may come from a TiDB whose NextGlobalID was not backed up.
    - `is_counter_lost`: the backup is damaged, and has lost NextGlobalID.
    """

    has_any: bool
    has_ids: bool
    has_counter: bool
    counted_at: tuple[int, ...]
    is_foreign: bool
    end_ts: int
    is_counter_lost: bool = False

    @classmethod
    def of(cls, plan: RestorePlan, storage: Storage, cipher: Cipher | None) -> TableIds:
        """Determine which TiDB keys and ID counters the backups of a restore plan contain.

        Raise CorruptionError or StorageError if a backup cannot be read.
        """
        if plan.chain[-1].facts.mode == "raw":
            return cls(False, False, False, (), False, plan.end_ts)
        backups = [
            BackupSnapshot(each.backup_dir, each.meta.files, cipher) for each in plan.loaded.backups
        ]
        wanted = KeySet.of(planned.keys for planned in plan.files)
        counted_at = tuple(
            version.commit_ts
            for backup in backups
            for version in backup.versions(_COUNTER, _COUNTER + b"\0", ahead=False)
        )
        return cls(
            any(_has_any(backup, wanted & TIDB_KEYS) for backup in backups),
            any(_has_any(backup, wanted & _COUNTED) for backup in backups),
            bool(counted_at) and wanted.has(_COUNTER_ALONE),
            counted_at,
            not counted_at and not _is_without_tidb(plan.chain[0], storage),
            plan.end_ts,
            _COUNTER in keys_of(plan.losses.lost),
        )

    def check(self, pd: PdClient, layout: Layout, advise: Callable[[], str] = lambda: "") -> None:
        """Raise UsageError if the backup's table IDs could collide with the cluster's.

        The restored rows would then appear in unrelated tables that have the same IDs. `advise`
        says what to run if the cluster is empty and the restore lacks the schemas.
        """
        if problem := self._problem(pd, layout, advise):
            refusal = UsageError(problem)
            if self.is_counter_lost:
                refusal.advising(to_export(Flag.SKIP_DAMAGED, Flag.ALLOW_GAPS))
            raise refusal

    def check_again(self, pd: PdClient, layout: Layout) -> None:
        """Repeat the check for table ID collisions after the data has been restored.

        Raise ClusterError if it now fails, which means that a TiDB started in the cluster during
        the restore.
        """
        if table_id_conflict := self._problem(pd, layout, lambda: ""):
            raise ClusterError(
                "the cluster changed during the restore and must be re-created: "
                f"{table_id_conflict}",
                remedy="Restore into a new cluster, and start TiDB only afterwards",
            )

    def _problem(self, pd: PdClient, layout: Layout, advise: Callable[[], str]) -> str:
        if not self.has_any:
            return ""
        now = Reader(layout, pd, pd.tso())
        if read_next_global_id(now) is not None:
            if self._is_as_restored(pd, layout, now):
                return ""
            return (
                "TiDB's schemas are in the cluster already, so the backup's rows would appear in "
                "existing or future tables with the same IDs. Restore into a cluster in which "
                f"TiDB has never started; or, {_BY_TIDB}"
            )
        if self.is_counter_lost and self.has_ids:
            return (
                "cannot restore: TiDB's counter of table IDs is among the lost keys, so new tables "
                "would get the IDs of restored ones. Take the lost keys from an older backup with "
                f"--fill-from; or, {_BY_TIDB}"
            )
        is_of_tidb = self.counted_at or self.is_foreign
        if self.has_counter or not self.has_ids or not is_of_tidb:
            return ""
        return (
            "cannot restore table rows alone: without TiDB's schemas, the backup's rows would "
            f"appear in future tables that are assigned the same IDs; {_BY_TIDB}{advise()}"
        )

    def _is_as_restored(self, pd: PdClient, layout: Layout, now: Reader) -> bool:
        """Return whether an earlier restore of this backup wrote the cluster's TiDB metadata.

        Return False if a TiDB has run in the cluster since that restore.
        """
        counter = read_next_global_id(now)
        if not any(
            read_next_global_id(Reader(layout, pd, ts))
            == counter
            != read_next_global_id(Reader(layout, pd, ts - 1))
            for ts in self.counted_at
        ):
            return False
        at_backup = Reader(layout, pd, self.end_ts + 1)  # With the restore's own corrections.
        return all([*now.pairs(*keys)] == [*at_backup.pairs(*keys)] for keys in _settings(now))


def read_next_global_id(reader: Reader, keyspace: bytes = b"") -> bytes | None:
    """Return the value of TiDB's NextGlobalID counter, or None if TiDB has never run.

    `keyspace` is the key prefix of an API V2 keyspace, which may have its own TiDB.
    """
    key = keyspace + _COUNTER
    return next((value for _, value in reader.pairs(key, key + b"\0")), None)


def _is_without_tidb(oldest: BackupSummary, storage: Storage) -> bool:
    """Return whether the absence of NextGlobalID from a backup proves that there was no TiDB.

    Every TiDB writes the meta key NextGlobalID. Its absence is proof only if the backup `oldest`
    covered that key, and so would contain it if it had existed.
    """
    backup_dir = open_backup(storage, oldest.name)
    meta, report = backup_dir.read_meta(), backup_dir.read_report()
    covered = link_of(backup_dir, meta, report, oldest.facts.window).in_full
    return oldest.facts.layout != FULL and covered.has(_COUNTER_ALONE)


def _has_any(backup: BackupSnapshot, keys: KeySet) -> bool:
    versions = (backup.versions(*astuple(each), ahead=False) for each in keys.ranges)
    return any(next(found, None) is not None for found in versions)


def _settings(reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    """Yield the (start, end) keys of the table mysql.tidb, if the cluster has that table.

    A running TiDB updates the table every minute, so a change in it shows that a TiDB has run.
    """
    schemas = SchemaReader(reader.pairs)
    for database in schemas.databases:
        for table in schemas.tables(database) if database.name == "mysql" else ():
            if table.name.lower() == "tidb":
                yield table_prefix(table.id), table_prefix(table.id + 1)
