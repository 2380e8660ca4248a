"""A stand-in store's records: a RocksDB with TiKV's families, which takes SST files in.

Its directory is one of a running store: bkctl can back it up while the stand-in writes to it.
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
    """What an SST file holds: keys are RocksDB's, `needs` those in `default` that it refers to."""

    first: bytes
    last: bytes
    some_keys: tuple[bytes, ...]
    has_foreign_keys: bool
    needs: tuple[bytes, ...]


class StoreData:
    """The RocksDB in `path`, made if it is not there. Any thread may use it."""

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
        """A record."""
        value: bytes | None = self._families[family].get(key)
        return value

    def scan(self, family: str, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Records of [start, end) in order, as of now; an empty end is infinity."""
        for key, value in self._families[family].items(from_key=start):
            assert isinstance(key, bytes)
            if end and key >= end:
                return
            yield key, value

    def write(self, changes: Sequence[Change]) -> None:
        """Write them all in one step; they reach the write-ahead log first."""
        batch = rocksdict.WriteBatch(raw_mode=True)
        for change in changes:
            if change.value is None:
                batch.delete(change.key, self._handles[change.family])
            else:
                batch.put(change.key, change.value, self._handles[change.family])
        self._db.write(batch)

    def ingest(self, family: str, files: Sequence[Path]) -> None:
        """Take SST files in: their records hide those that are there."""
        self._families[family].ingest_external_file([str(path) for path in files])

    def flush(self) -> None:
        """Write all that is in memory to SST files."""
        for family in self._families.values():
            family.flush()

    def close(self) -> None:
        """Close the store; its directory stays."""
        self._handles.clear()
        for family in self._families.values():
            family.close()
        self._families.clear()
        self._db.close()
        (self.path / "rocksdict-config.json").unlink(missing_ok=True)


class FileReader:
    """Reads SST files by way of a RocksDB of its own in `path`; what was read is known again."""

    def __init__(self, path: Path) -> None:
        self._db = rocksdict.Rdict(str(path), _options())
        self._known: dict[tuple[bytes, str], FileFacts] = {}

    def read(self, file: Path, content: bytes, family: str, is_raw: bool) -> FileFacts:
        """What a file holds; ValueError if RocksDB, or TiKV, could not read it."""
        digest = hashlib.sha256(content).digest()
        if (digest, family) not in self._known:
            self._known[digest, family] = _facts_of(self._records(file), family, is_raw)
        return self._known[digest, family]

    def close(self) -> None:
        """Let the RocksDB go."""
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
