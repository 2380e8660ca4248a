"""Reads the history of a running cluster from the changed parts of its write and default CFs.

In API V1, RawScan requests return the stored MVCC records. Their keys are already encoded, like the
Region boundaries of a transactional cluster, so they are routed without further encoding. The scan
needs no snapshot: once the end timestamp is settled and the locks are resolved, no version can be
added to the time range, and the service GC safe point keeps any from being removed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import chain, islice
from pathlib import Path

from bkctl.clients.api_version import api_version_of
from bkctl.clients.health.blocked_stores import check_stores
from bkctl.clients.kv.reading import Pages, Pairs, pairs_of, raw_pages
from bkctl.clients.pd import PdClient
from bkctl.clients.settled_tso import take_settled_tso
from bkctl.clients.tikv import StoreClient
from bkctl.codec.memcomparable import encode
from bkctl.codec.strings import ByteStrings
from bkctl.errors import ClusterError, CorruptionError, UsageError
from bkctl.history.model import KeyHistory, Schemas, Version
from bkctl.history.sources.cluster_locks import ClusterLocks
from bkctl.history.sources.cluster_scan import ClusterScan
from bkctl.history.sources.safe_point import GcState, check_safe_point, hold_history
from bkctl.history.sources.time_range import limit_end
from bkctl.history.sources.write_records import Batch, MvccRecords, key_histories, visible_pairs
from bkctl.keys import KeyRange
from bkctl.mvcc.format.keys import DATA_PREFIX, MAX_TS, encode_ts, split_versioned
from bkctl.restore.cluster.checks.table_id_guard import TIDB_KEYS
from bkctl.security import Tls
from bkctl.source.gc_check import parse_time
from bkctl.source.gc_hold import GcHold
from bkctl.source.locks import OnlineCluster
from bkctl.store.datadir.store_ident import API_NAMES, API_V1
from bkctl.tidb.row.collations import read_setting
from bkctl.tidb.schema.meta_reader import ALL_TABLES, Needed, SchemaReader, TableInfo
from bkctl.tidb.schema.restore_marks import check_after_restores, mark_range, parse_marks
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END, TablePart
from bkctl.user_data import private_key
from bkctl.verdict.notice import Message, Notify

_BATCH = 8192
_VALUE_BYTES = 4 << 20
# A new scan costs about as much as reading this many unwanted values, or bytes.
_MOST_SKIPPED = 256
_MAX_SKIPPED_BYTES = 512 << 10


class ClusterHistory:
    """The versions that a running cluster has in the time range (`start_ts`, `end_ts`]."""

    is_net = False
    gc = GcState()

    def __init__(
        self,
        pd: PdClient,
        start_ts: int,
        end_ts: int,
        notes: Sequence[Message],
        notify: Notify,
        work_dir: Path | None = None,
    ) -> None:
        self.start_ts, self.end_ts, self.notes = start_ts, end_ts, notes
        self.cluster_id, self._work_dir = pd.cluster_id, work_dir
        self._pd, self._locks = pd, ClusterLocks(pd, end_ts, notify)
        raw = StoreClient(pd, is_raw=True, is_background=True)
        self._scan = ClusterScan(raw, self._locks, start_ts, end_ts, notify)
        self._mysql_tidb: TablePart | None = None

    def schemas(self, needed: Needed = ALL_TABLES) -> Schemas:
        self._locks.clear(SCHEMAS, SCHEMAS_END)
        reader = self._schemas_at(self.start_ts)

        def tables() -> Iterator[TableInfo]:
            yield from reader.all_tables(needed, keep_unreadable=True)
            check_safe_point(self._pd.gc_safe_point(), self.start_ts, has_tidb=self.has_tidb)

        return reader.databases, tables()

    def pairs_at(self, ts: int, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        self._locks.clear(start, end)
        return visible_pairs(self._records(start, end), ts)

    def changed(self, start: bytes, end: bytes) -> Iterator[KeyHistory]:
        if self._is_read_whole(start, end):
            self._locks.clear(start, end)
            records = self._records(start, end)
        elif spans := self._scan.search(KeyRange(start, end)):
            records = self._records(start, end, self._scan.changed_pages(spans))
        else:
            return
        yield from key_histories(records, self.start_ts, self.end_ts, self._work_dir)
        check_safe_point(self._pd.gc_safe_point(), self.start_ts, has_tidb=self.has_tidb)

    def expect(self, ranges: Sequence[KeyRange]) -> None:
        self._scan.expect(ranges)

    def lock_reader(self, end: bytes) -> Callable[[bytes], Iterator[Version]]:
        upper = encode(end) if end else b""
        writes, values = _Cursor(self._scan, "write", upper), _Cursor(self._scan, "default", upper)

        def records_of(key: bytes) -> Pairs:
            wanted, stop = key + encode_ts(self.end_ts), key + encode_ts(self.start_ts)
            while (pair := writes.seek(wanted)) and pair[0] < stop:
                yield pair
                wanted = pair[0] + b"\0"

        def read(key: bytes) -> Iterator[Version]:
            pairs = records_of(encode(key))
            if first := next(pairs, None):
                records = MvccRecords(_batches(chain([first], pairs)), values.fetch)
                for each in key_histories(records, self.start_ts, self.end_ts, self._work_dir):
                    yield from each.versions

        return read

    def _is_read_whole(self, start: bytes, end: bytes) -> bool:
        small = self._mysql_tidb
        is_small = small is not None and small.prefix <= start and end <= small.end
        return not end or is_small or end == start + b"\0"

    @cached_property
    def has_tidb(self) -> bool:
        """Whether the cluster is TiDB's, which is assumed unless it has data without schemas."""
        raw = StoreClient(self._pd, is_raw=True, is_background=True)
        return bool(self._schemas_at(MAX_TS).databases) or not any(
            raw_pages(raw, "write", b"", b"")
        )

    def tidb_safe_point(self) -> int | None:
        """Return the GC safe point in mysql.tidb, which TiDB advances before the one in PD."""
        reader = self._schemas_at(MAX_TS)
        tables = (t for d in reader.databases if d.name == "mysql" for t in reader.tables(d))
        if (table := next((each for each in tables if each.name == "tidb"), None)) is None:
            return None
        self._mysql_tidb = TablePart(table.id)
        text = read_setting(reader, table, b"tikv_gc_safe_point")
        return None if text is None else parse_time(text.decode(errors="replace"))

    def check_not_restored(self) -> None:
        """Raise UsageError if the cluster was restored from a backup that ends after the start."""
        keys = mark_range()
        records = pairs_of(self._scan.pages("write", encode(keys.start_key), encode(keys.end_key)))
        marks = parse_marks(split_versioned(DATA_PREFIX + key)[0] for key, _ in records)
        check_after_restores(marks, TIDB_KEYS, self.start_ts)

    def _schemas_at(self, ts: int) -> SchemaReader:
        return SchemaReader(lambda start, end: visible_pairs(self._records(start, end), ts))

    def _records(self, start: bytes, end: bytes, writes: Pages | None = None) -> MvccRecords:
        """Return the MVCC records of `[start, end)`.

        `writes` supplies the write CF records. By default, the entire range is scanned for them.
        """
        upper = encode(end) if end else b""
        pairs = pairs_of(writes or self._scan.pages("write", encode(start), upper))
        return MvccRecords(_batches(pairs), _Cursor(self._scan, "default", upper).fetch)


def _batches(pairs: Pairs) -> Iterator[Batch]:
    while taken := list(islice(pairs, _BATCH)):
        keys, values = [DATA_PREFIX + key for key, _ in taken], [value for _, value in taken]
        yield ByteStrings.of(keys), ByteStrings.of(values)


class _Cursor:
    """A forward scan of a CF, which starts again if the next wanted key is far ahead."""

    def __init__(self, scan: ClusterScan, family: str, upper: bytes) -> None:
        self._scan, self._family, self._upper = scan, family, upper
        self._pairs: Pairs = iter(())
        self._pair: tuple[bytes, bytes] | None = (b"", b"")

    def seek(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Return the first key-value pair at or after `key`. Calls must not seek backward."""
        if self._pair is None or self._pair[0] >= key:
            return self._pair
        skipped = 0
        for pair in islice(self._pairs, _MOST_SKIPPED):
            if pair[0] >= key:
                self._pair = pair
                return pair
            if (skipped := skipped + len(pair[1])) > _MAX_SKIPPED_BYTES:
                break
        self._pairs = pairs_of(self._scan.pages(self._family, key, self._upper))
        self._pair = next(self._pairs, None)
        return self._pair

    def fetch(self, keys: ByteStrings) -> Iterator[Batch]:
        values: list[bytes] = []
        size = 0
        for stop, key in enumerate(keys.trimmed(len(DATA_PREFIX), 0).tolist(), 1):
            found, value = self.seek(key) or (b"", b"")
            if found != key:
                raise CorruptionError(
                    f"the value of {private_key(key)} is missing from the cluster's default "
                    "column family, although a write record refers to it"
                )
            values.append(value)
            size += len(value)
            if size >= _VALUE_BYTES or stop == len(keys):
                yield keys.slice(stop - len(values), stop), ByteStrings.of(values)
                values, size = [], 0


@contextlib.contextmanager
def cluster_history(
    endpoints: str,
    tls: Tls | None,
    start_ts: int,
    end_ts: int | None,
    notify: Notify,
    *,
    gc_safe_point: int | None = None,
    work_dir: Path | None = None,
) -> Iterator[ClusterHistory]:
    """Yield a running cluster's history, and keep GC from removing it during the block.

    An `end_ts` of None means now. Raise GcPassedError if GC has passed `start_ts`.
    """
    check_safe_point(gc_safe_point, start_ts)
    with PdClient(endpoints, tls) as pd:
        check_stores(pd, notify)
        if (version := api_version_of(pd)) not in (None, API_V1):
            raise UsageError(
                f"--pd {endpoints}: cannot read changes from a cluster with API "
                f"{API_NAMES[version]}; only API V1 is supported, so read the data with bkctl "
                "export or bkctl scan instead"
            )
        settled = take_settled_tso(endpoints, tls, notify, not_before=end_ts or start_ts)
        if settled is None:
            raise ClusterError(f"--pd {endpoints}: cannot read changes without a timestamp from PD")
        end_ts, notes = limit_end(start_ts, end_ts, settled.ts)
        with GcHold(OnlineCluster(endpoints, tls), 0, notify) as hold:
            history = ClusterHistory(pd, start_ts, end_ts, notes, notify, work_dir)
            history.check_not_restored()
            has_tidb = history.has_tidb
            hold_history(hold, pd.cluster_id, start_ts, has_tidb=has_tidb)
            safe_point = max(history.tidb_safe_point() or 0, pd.gc_safe_point())
            history.gc = GcState(safe_point, hold, has_tidb)
            check_safe_point(safe_point, start_ts, has_tidb=has_tidb)
            yield history
