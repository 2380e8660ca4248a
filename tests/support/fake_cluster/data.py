"""Keep a fake store's records in a RocksDB with TiKV's column families.

The directory looks like a running store's, so bkctl can back it up while the fake store writes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import rocksdict

from tests.support.fake_cluster.records import decode_key, parse_write, split_version, versioned

FAMILIES = ("default", "lock", "write", "raft")


@dataclass(frozen=True, slots=True)
class Change:
    """A record to put, or to delete where `value` is None."""

    family: str
    key: bytes
    value: bytes | None


@dataclass(frozen=True, slots=True)
class FileFacts:
    """A summary of an SST file's data keys; `needs` are the default CF keys that it refers to."""

    first: bytes
    last: bytes
    some_keys: tuple[bytes, ...]
    has_foreign_keys: bool
    needs: tuple[bytes, ...]


class StoreData:
    """A thread-safe RocksDB in `path`, which is created if it does not exist."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._db = rocksdict.Rdict(
            str(path),
            _options(),
            column_families={name: _options() for name in FAMILIES[1:]},
            access_type=rocksdict.AccessType.read_write(),
        )
        self._families = {name: self._db.get_column_family(name) for name in FAMILIES}
        self._handles = {name: self._db.get_column_family_handle(name) for name in FAMILIES}

    def get(self, family: str, key: bytes) -> bytes | None:
        """Return a record's value, or None if the key does not exist."""
        value: bytes | None = self._families[family].get(key)
        return value

    def scan(self, family: str, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the current records in [start, end) in order; an empty end is unbounded."""
        for key, value in self._families[family].items(from_key=start):
            assert isinstance(key, bytes)
            if end and key >= end:
                return
            yield key, value

    def write(self, changes: Sequence[Change]) -> None:
        """Apply the changes atomically, through the WAL."""
        batch = rocksdict.WriteBatch(raw_mode=True)
        for change in changes:
            if change.value is None:
                batch.delete(change.key, self._handles[change.family])
            else:
                batch.put(change.key, change.value, self._handles[change.family])
        self._db.write(batch)

    def ingest(self, family: str, files: Sequence[Path]) -> None:
        """Ingest SST files, whose records replace existing ones with the same keys."""
        self._families[family].ingest_external_file([str(path) for path in files])

    def flush(self) -> None:
        """Flush all memtables to SST files."""
        for family in self._families.values():
            family.flush()

    def compact(self) -> None:
        """Flush the memtables, and compact all SST files into the last level."""
        for family in self._families.values():
            family.compact_range(None, None)

    def close(self) -> None:
        """Close the store; its directory stays."""
        self._handles.clear()
        for family in self._families.values():
            family.close()
        self._families.clear()
        self._db.close()
        (self.path / "rocksdict-config.json").unlink(missing_ok=True)


class FileReader:
    """Reads SST files by ingesting them into a scratch RocksDB in `path`; results are cached."""

    def __init__(self, path: Path) -> None:
        self._db = rocksdict.Rdict(str(path), _options())
        self._known: dict[tuple[bytes, str], FileFacts] = {}

    def read(self, file: Path, content: bytes, family: str, is_raw: bool) -> FileFacts:
        """Return a file's summary; raise ValueError if RocksDB or TiKV could not read the file."""
        digest = hashlib.sha256(content).digest()
        if (digest, family) not in self._known:
            self._known[digest, family] = _facts_of(self._records(file), family, is_raw)
        return self._known[digest, family]

    def close(self) -> None:
        """Close the scratch RocksDB."""
        self._db.close()

    def _records(self, file: Path) -> list[tuple[bytes, bytes]]:
        name = f"file-{len(self._known)}"
        own = self._db.create_column_family(name, _options())
        try:
            own.ingest_external_file([str(file)])
            return [(key, value) for key, value in own.items() if isinstance(key, bytes)]
        except Exception as error:  # noqa: BLE001 - rocksdict raises nothing narrower
            raise ValueError(f"RocksDB refuses it: {error}") from None
        finally:
            own.close()
            self._db.drop_column_family(name)


def _facts_of(records: list[tuple[bytes, bytes]], family: str, is_raw: bool) -> FileFacts:
    if not records:
        raise ValueError("it is empty")
    needs = []
    for key, value in () if is_raw else records:
        raw_key, _ts = split_version(key)
        if family == "write":
            write = parse_write(value)
            if write.kind == "P" and write.short_value is None:
                needs.append(versioned(raw_key, write.start_ts))
    has_foreign_keys = any(not _is_tidb(key, is_raw) for key, _value in records)
    keys = [key for key, _value in records]
    some_keys = tuple(keys[:: max(1, len(keys) // 8)])
    return FileFacts(keys[0], keys[-1], some_keys, has_foreign_keys, tuple(needs))


def _is_tidb(key: bytes, is_raw: bool) -> bool:
    return not is_raw and decode_key(key[1:])[0][:1] in (b"m", b"t")


def _options() -> rocksdict.Options:
    table = rocksdict.BlockBasedOptions()
    table.set_format_version(2)
    table.set_checksum_type(rocksdict.ChecksumType.crc32c())
    options = rocksdict.Options(raw_mode=True)
    options.create_if_missing(True)
    options.create_missing_column_families(True)
    options.set_compression_type(rocksdict.DBCompressionType.lz4())
    options.set_block_based_table_factory(table)
    return options
