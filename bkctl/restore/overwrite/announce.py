"""Records in the cluster which tables get ingested keys, so that a reader of a log backup knows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from bkctl.clients.tikv import StoreClient
from bkctl.clients.transaction import Transaction
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.tidb.schema.ingest_record import IngestRecord
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.tablecodec import table_of


class Announcer:
    """Writes the `IngestRecord` of one restore, whose keys have the commit timestamp `ts`."""

    def __init__(self, stores: StoreClient, tables: Sequence[TableInfo], ts: int) -> None:
        self._stores, self._ts = stores, ts
        self._known = {each for table in tables for each in table.physical_ids}
        self._ids: set[int] = set()

    def announced(self, changes: Iterator[PairBatch]) -> Iterator[PairBatch]:
        """Yield each batch after recording its tables, so that a killed restore is known too."""
        for batch in changes:
            keys = batch.keys
            ends = [keys[0], keys[len(keys) - 1]] if len(keys) else []
            found = set(map(table_of, ends))
            if len(found) > 1:
                found = set(map(table_of, keys.tolist()))
            if new := {each for each in found if each in self._known} - self._ids:
                self._ids |= new
                self._write(IngestRecord(self._ts, tuple(sorted(new))))
            yield batch

    def finish(self) -> None:
        """Record all tables again, for a base backup that was taken meanwhile, and clean up."""
        if self._ids:
            record = IngestRecord(self._ts, tuple(sorted(self._ids)))
            self._write(record)
            self._write(record, deletes=True)

    def _write(self, record: IngestRecord, *, deletes: bool = False) -> None:
        change = record.key, None if deletes else record.value
        Transaction(self._stores, self._stores.pd.tso(), [change], 1).run()
