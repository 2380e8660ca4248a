"""The cluster's side of the comparison: its schemas and checksums at the backup's timestamp."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from bkctl.clients.checksum import ASKABLE_KEYS, Checksums, Pacing
from bkctl.clients.pd import PdClient
from bkctl.clients.reading import pages_at, pairs_of
from bkctl.clients.tikv import API_V2, StoreClient
from bkctl.errors import ClusterError
from bkctl.keys import KeyRange, KeySet
from bkctl.regions.keyspace import tidb_prefixes
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backup_dir.table_scope import keys_of_ids
from bkctl.repository.read.table_key_ranges import keys_to_back_up
from bkctl.tidb.schema.comparable_keys import comparable_keys, schemas_in
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import META, META_END, SCHEMAS, SCHEMAS_END

GC_PASSED = "GC has passed the end timestamp"


class ClusterSnapshot:
    """A running cluster as of the end of a backup. Its methods raise ClusterError.

    The schemas come from TiKV, because a backup that has lost one must not hide that table.
    """

    def __init__(
        self,
        pd: PdClient,
        report: Report,
        api_version: int,
        pacing: Pacing,
        *,
        resolves_locks: bool,
        check: Callable[[], None],
    ) -> None:
        if pd.cluster_id != report.cluster_id:
            raise ClusterError("PD belongs to another cluster")
        if report.end_ts > pd.tso():
            raise ClusterError("the end timestamp is in the future")
        self.pd, self._ts, self._check = pd, report.end_ts, check
        self._prefixes: Sequence[bytes] = tidb_prefixes(report.keyspaces)
        self._stores = StoreClient(pd, API_V2 if api_version == API_V2 else 0, is_background=True)
        # Even in an API V2 cluster, keys outside the keyspaces are scanned with API V1.
        self._v1 = StoreClient(pd, is_background=True, bypassed=self._stores.bypassed)
        self.checksums = Checksums(
            self._stores, self._ts, pacing, resolves_locks=resolves_locks, check=check
        )
        if self.has_gc_passed():
            raise ClusterError(GC_PASSED)

    def has_gc_passed(self) -> bool:
        """Return whether GC has passed the timestamp, so that TiKV's answers can be wrong."""
        return self.pd.gc_safe_point() > self._ts

    def comparable(self, tables: TableFilter | None) -> KeySet:
        """Return the keys that can be compared in a backup of these `tables`, or of all."""
        # Unlike a scan, this request gets the locks on the schemas resolved.
        self.checksums.of(KeySet.of(KeyRange(e + SCHEMAS, e + SCHEMAS_END) for e in self._prefixes))
        keys = ASKABLE_KEYS & comparable_keys(self._records, self._prefixes)
        if tables is not None:
            keys &= keys_to_back_up(schemas_in(self._records, b""), tables)
        return keys

    def tables_with(self, keys: KeySet) -> Iterator[tuple[str, KeySet]]:
        """Yield the name of each table that may have any of `keys`, with those keys."""
        for prefix in self._prefixes:
            schemas = schemas_in(self._records, prefix)
            for table in schemas.all_tables():
                if own := keys & keys_of_ids(table.physical_ids, keyspace=prefix):
                    yield table.full_name, own
            if schemas.databases and (
                own := keys.within(KeyRange(prefix + META, prefix + META_END))
            ):
                yield "TiDB's metadata", own

    def _records(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        stores = self._v1 if start.startswith(META) else self._stores
        for pair in pairs_of(pages_at(stores, self._ts, start, end)):
            self._check()
            yield pair
