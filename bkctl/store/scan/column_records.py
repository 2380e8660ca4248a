"""Read a batch scan record by record, where RocksDB's iterator cannot be used."""

from __future__ import annotations

from collections import deque

from bkctl.store.scan.batch_scan import ColumnScan


class ColumnRecords:
    """Adapts a batch scan to the RecordScan interface, which returns individual records."""

    def __init__(self, columns: ColumnScan) -> None:
        self._columns = columns
        self._records: deque[tuple[bytes, bytes]] = deque()

    def take(self, count: int) -> list[tuple[bytes, bytes]]:
        while len(self._records) < count and (read := self._columns.take()) is not None:
            keys, values = read
            self._records.extend(zip(keys.tolist(), values.tolist(), strict=True))
        return [self._records.popleft() for _ in range(min(count, len(self._records)))]

    def take_bounded(self, count: int, plain_bytes: int) -> list[tuple[bytes, bytes]]:
        records: list[tuple[bytes, bytes]] = []
        while len(records) < count and plain_bytes > 0 and (step := self.take(1)):
            records += step
            plain_bytes -= len(step[0][1])
        return records

    def seek(self, key: bytes) -> None:
        while self._records and self._records[0][0] < key:
            self._records.popleft()
        if not self._records:
            self._columns.seek(key)
