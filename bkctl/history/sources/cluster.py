"""Reads the history of a running cluster from its write and default CFs, with RawScan.

In API V1, RawKV requests return the stored MVCC records. Their keys are already encoded, like the
Region boundaries of a transactional cluster, so they are routed without further encoding. The scan
needs no snapshot: once the end timestamp is settled and the locks are resolved, no version can be
added to the time range, and the service GC safe point keeps any from being removed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from pathlib import Path

from bkctl.backup.plan.tidb_safe_point import parse_time
from bkctl.codec.memcomparable import encode
from bkctl.codec.strings import ByteStrings
from bkctl.errors import ClusterError, CorruptionError, UsageError
from bkctl.history.model import KeyHistory, Schemas
from bkctl.history.sources.cluster_locks import ClusterLocks
from bkctl.history.sources.safe_point import check_safe_point, holding_gc
from bkctl.history.sources.time_range import limit_end
from bkctl.history.sources.write_records import Batch, Records, key_histories, visible_pairs
from bkctl.mvcc.format.keys import DATA_PREFIX, MAX_TS
from bkctl.security import Tls
from bkctl.store.datadir.store_ident import API_NAMES, API_V1
from bkctl.tidb.row.decode import text_in_handle, text_in_row
from bkctl.tidb.schema.meta_reader import ALL_TABLES, Needed, SchemaReader, TableInfo
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END, TablePart
from bkctl.tikv.api_version import api_version_of
from bkctl.tikv.pd import PdClient
from bkctl.tikv.reading import Pairs, pairs_of, raw_pages
from bkctl.tikv.settled_tso import take_settled_tso
from bkctl.tikv.tikv import StoreClient

_BATCH = 8192
_VALUE_BYTES = 4 << 20
# A new scan costs about as much as reading this many unwanted values.
_MOST_SKIPPED = 256


class ClusterHistory:
    """The versions that a running cluster has in the time range (`start_ts`, `end_ts`]."""

    is_net = lacks_imports = False

    def __init__(
        self,
        pd: PdClient,
        start_ts: int,
        end_ts: int,
        notes: Sequence[str],
        notify: Callable[[str], None],
        work_dir: Path | None = None,
    ) -> None:
        self.start_ts, self.end_ts, self.notes = start_ts, end_ts, notes
        self.cluster_id, self._work_dir = pd.cluster_id, work_dir
        self._pd, self._raw = pd, StoreClient(pd, is_raw=True)
        self._locks = ClusterLocks(pd, end_ts, notify)

    def schemas(self, needed: Needed = ALL_TABLES) -> Schemas:
        self._locks.clear(SCHEMAS, SCHEMAS_END)
        reader = self._schemas_at(self.start_ts)

        def tables() -> Iterator[TableInfo]:
            yield from reader.all_tables(needed, keep_unreadable=True)
            check_safe_point(self._pd.gc_safe_point(), self.start_ts)

        return reader.databases, tables()

    def changed(self, start: bytes, end: bytes) -> Iterator[KeyHistory]:
        self._locks.clear(start, end)
        records = self._records(start, end)
        yield from key_histories(records, self.start_ts, self.end_ts, self._work_dir)
        check_safe_point(self._pd.gc_safe_point(), self.start_ts)

    def tidb_safe_point(self) -> int | None:
        """Return the GC safe point in mysql.tidb, which TiDB advances before the one in PD."""
        reader = self._schemas_at(MAX_TS)
        tables = (t for d in reader.databases if d.name == "mysql" for t in reader.tables(d))
        if (table := next((each for each in tables if each.name == "tidb"), None)) is None:
            return None
        name, value = (table.column_id(each) for each in ("variable_name", "variable_value"))
        rows = TablePart(table.id)
        for key, row in visible_pairs(self._records(rows.prefix, rows.end), MAX_TS):
            found = text_in_row(row, name) or text_in_handle(key[len(rows.prefix) :])
            if found == b"tikv_gc_safe_point":
                return parse_time((text_in_row(row, value) or b"").decode(errors="replace"))
        return None

    def _schemas_at(self, ts: int) -> SchemaReader:
        return SchemaReader(lambda start, end: visible_pairs(self._records(start, end), ts))

    def _records(self, start: bytes, end: bytes) -> Records:
        upper = encode(end) if end else b""
        writes = pairs_of(raw_pages(self._raw, "write", encode(start), upper))
        return Records(_batches(writes), _LongValues(self._raw, upper).fetch)


def _batches(pairs: Pairs) -> Iterator[Batch]:
    while taken := list(islice(pairs, _BATCH)):
        keys, values = [DATA_PREFIX + key for key, _ in taken], [value for _, value in taken]
        yield ByteStrings.of(keys), ByteStrings.of(values)


class _LongValues:
    """A forward scan of the default CF, which starts again if the next wanted key is far ahead."""

    def __init__(self, raw: StoreClient, upper: bytes) -> None:
        self._raw, self._upper = raw, upper
        self._scan: Pairs = iter(())

    def fetch(self, keys: ByteStrings) -> Iterator[Batch]:
        values: list[bytes] = []
        size = 0
        for stop, key in enumerate(keys.trimmed(len(DATA_PREFIX), 0).tolist(), 1):
            found, value = next(self._scan, (b"", b""))
            values.append(value if found == key else self._find(key))
            size += len(values[-1])
            if size >= _VALUE_BYTES or stop == len(keys):
                yield keys.slice(stop - len(values), stop), ByteStrings.of(values)
                values, size = [], 0

    def _find(self, key: bytes) -> bytes:
        for found, value in islice(self._scan, _MOST_SKIPPED):
            if found == key:
                return value
        self._scan = pairs_of(raw_pages(self._raw, "default", key, self._upper))
        found, value = next(self._scan, (b"", b""))
        if found != key:
            raise CorruptionError(
                f"the value of {key.hex().upper()} is missing from the cluster's default column "
                "family, although a write record refers to it"
            )
        return value


@contextlib.contextmanager
def cluster_history(
    endpoints: str,
    tls: Tls | None,
    start_ts: int,
    end_ts: int | None,
    notify: Callable[[str], None],
    *,
    gc_safe_point: int | None = None,
    work_dir: Path | None = None,
) -> Iterator[ClusterHistory]:
    """Yield a running cluster's history, and keep GC from removing it during the block.

    An `end_ts` of None means now. Raise GcPassedError if GC has passed `start_ts`.
    """
    check_safe_point(gc_safe_point, start_ts)
    with PdClient(endpoints, tls) as pd:
        if (version := api_version_of(pd)) not in (None, API_V1):
            raise UsageError(
                f"--pd {endpoints}: cannot read changes from a cluster with API "
                f"{API_NAMES[version]}; only API V1 is supported"
            )
        settled = take_settled_tso(endpoints, tls, notify, not_before=end_ts or start_ts)
        if settled is None:
            raise ClusterError(f"--pd {endpoints}: cannot read changes without a timestamp from PD")
        end_ts, notes = limit_end(start_ts, end_ts, settled.ts)
        with holding_gc(pd, start_ts, notify):
            history = ClusterHistory(pd, start_ts, end_ts, notes, notify, work_dir)
            check_safe_point(history.tidb_safe_point(), start_ts)
            yield history
