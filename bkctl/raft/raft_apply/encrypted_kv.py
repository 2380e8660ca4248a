"""Applies the Raft log to a snapshot of an encrypted store without writing plaintext to disk.

RocksDB cannot open such a snapshot. Writes are therefore buffered in memory and periodically turned
into a WAL chunk, which RocksDB replays in memory; the resulting file is encrypted and added to the
snapshot (`bkctl.store.snapshot.encrypted_writer`). Reads see the buffered writes on top of the
snapshot.
"""

from __future__ import annotations

import weakref
from bisect import bisect_left
from collections.abc import Callable, Iterator
from pathlib import Path

from bkctl.codec.varint import encode_uvarint
from bkctl.errors import CorruptionError
from bkctl.sst.check.validation import validate_sst
from bkctl.sst.format.file_reader import FileReader
from bkctl.sst.read.reader import SstReader
from bkctl.store.datadir.snapshot_files import OWN, SnapshotFiles, note_added
from bkctl.store.db.encrypted_database import EncryptedDatabase
from bkctl.store.scan.table_cache import Tables
from bkctl.store.snapshot.encrypted_writer import EncryptedWriter, LogPiece
from bkctl.store.snapshot.wal_replay import flush_logs_in_process

_BUFFER_BYTES = 8 << 20
_RECORD_BYTES = 100
_TAKEN = 1024
_PUT, _DELETE = b"\x05", b"\x04"
_SEQUENCE_SIZE, _COUNT_SIZE = 8, 4


class EncryptedKv:
    """The key-value store to which the Raft log is applied if the store is encrypted at rest.

    It reads and writes the store snapshot without putting plaintext on disk. Call `finish` to
    persist the writes and report the new files to the process that owns the snapshot.
    """

    def __init__(self, db_dir: Path, source: Path, open_file: Callable[[Path], FileReader]) -> None:
        """Open the store snapshot; `source` is the store's own directory, for messages.

        `open_file` opens any file of the store. Raise CorruptionError if the snapshot is corrupt.
        """
        self._db_dir, self._source, self._open_file = db_dir, source, open_file
        self._files = SnapshotFiles(db_dir)
        state = Tables(db_dir, self._files).state()
        self._ids = {family.name: family.id for family in state.family_logs}
        keys = self._files.keys
        self._before = set(keys.items())
        self._writer = EncryptedWriter(db_dir, keys, keys[OWN].cipher, state, source)
        self._pending: dict[str, dict[bytes, bytes | None]] = {name: {} for name in self._ids}
        self._sorted: dict[str, list[bytes]] = {}
        self._size = 0
        self._database = self._open()

    def put(self, family: str, key: bytes, value: bytes) -> None:
        self._write(family, key, value)

    def delete(self, family: str, key: bytes) -> None:
        self._write(family, key, None)

    def delete_range(self, family: str, start_key: bytes, end_key: bytes) -> None:
        for key, _ in self.records(family, start_key, end_key):
            self.delete(family, key)

    def ingest(self, family: str, path: Path, name: str) -> None:
        """Ingest an SST file by writing its key-value pairs one by one."""
        with self._open_file(path) as reader:
            validate_sst(reader, f"import/{name}")
            for key, value in SstReader(reader, f"import/{name}").entries():
                self._write(family, key, value)

    def records(
        self, family: str, start_key: bytes, end_key: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key-value pairs in a range, as of the start of the iteration."""
        pending = self._buffered_writes(family)
        if end_key == start_key + b"\0":
            found = self._get(family, start_key)
            if found is not None:
                yield start_key, found
            return
        if family not in self._sorted:
            self._sorted[family] = sorted(pending)
        ordered = self._sorted[family]
        first, stop = bisect_left(ordered, start_key), bisect_left(ordered, end_key)
        over = [(key, pending[key]) for key in ordered[first:stop]]
        yield from _overlaid(self._stored_records(family, start_key, end_key), over)

    def finish(self) -> None:
        self.flush()
        self._database.close()

    def flush(self) -> None:
        self._flush_buffer()
        added = {
            name: key for name, key in self._files.keys.items() if (name, key) not in self._before
        }
        note_added(self._db_dir, {name: key.iv for name, key in added.items()})

    def _get(self, family: str, key: bytes) -> bytes | None:
        pending = self._buffered_writes(family)
        return pending[key] if key in pending else self._database.get(family, key)

    def _stored_records(
        self, family: str, start_key: bytes, end_key: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        scan = self._database.scan(family, start_key, end_key)
        while records := scan.take(_TAKEN):
            yield from records

    def _buffered_writes(self, family: str) -> dict[bytes, bytes | None]:
        try:
            return self._pending[family]
        except KeyError:
            raise CorruptionError(
                f"{self._source}: the store has no column family {family!a}"
            ) from None

    def _write(self, family: str, key: bytes, value: bytes | None) -> None:
        pending = self._buffered_writes(family)
        if key not in pending:
            self._sorted.pop(family, None)
        pending[key] = value
        # Overwrites are counted again, which overestimates but still bounds memory.
        self._size += len(key) + len(value or b"") + _RECORD_BYTES
        if self._size >= _BUFFER_BYTES:
            self._flush_buffer()

    def _flush_buffer(self) -> None:
        """Write the buffered changes to the store snapshot."""
        state = self._writer.state
        batch, count = bytearray(), 0
        for family, pending in self._pending.items():
            number = encode_uvarint(self._ids[family])
            for key, value in pending.items():
                batch += _DELETE if value is None else _PUT
                batch += number + encode_uvarint(len(key)) + key
                if value is not None:
                    batch += encode_uvarint(len(value)) + value
                count += 1
        self._pending = {name: {} for name in self._ids}
        self._sorted, self._size = {}, 0
        if not count:
            return
        head = (state.last_sequence + 1).to_bytes(_SEQUENCE_SIZE, "little")
        write_batch = head + count.to_bytes(_COUNT_SIZE, "little") + batch
        log = max([*state.known_numbers, *(family.log_number for family in state.family_logs)]) + 1
        piece = LogPiece({log: [write_batch]}, len(write_batch))
        files, last = self._writer.replay(
            piece, lambda folder: flush_logs_in_process(folder, self._source)
        )
        self._writer.add(files, max(last, state.last_sequence + count))
        self._database = self._open()

    def _open(self) -> EncryptedDatabase:
        tables = Tables(self._db_dir, self._files)
        database = EncryptedDatabase(self._db_dir, self._source, tables)
        # A scan of this database may continue after a newer one is opened.
        weakref.finalize(database, tables.close)
        return database


def _overlaid(
    below: Iterator[tuple[bytes, bytes]], over: list[tuple[bytes, bytes | None]]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the stored key-value pairs `below` with the buffered writes `over` applied to them.

    Both inputs are sorted by key. A value of None in `over` deletes the key.
    """
    place = 0
    for key, value in below:
        while place < len(over) and over[place][0] < key:
            if (newer := over[place][1]) is not None:
                yield over[place][0], newer
            place += 1
        if place < len(over) and over[place][0] == key:
            if (newer := over[place][1]) is not None:
                yield key, newer
            place += 1
        else:
            yield key, value
    for key, late in over[place:]:
        if late is not None:
            yield key, late
