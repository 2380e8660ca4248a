"""Change a store between scheduled backups, and compare the backup chain with the store."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from rocksdict import AccessType, IngestExternalFileOptions, Options, Rdict, SstFileWriter

from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.memcomparable import decode
from bkctl.codec.tso import compose
from bkctl.mvcc.format.keys import decode_ts, versioned_key
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.read.chain_reader import open_chain
from bkctl.source.model.key_coverage import since_base
from bkctl.storage.url import open_storage, parse_storage
from examples.tikv_store import FAMILIES, TikvStore
from tests.support.backup_model import parse_version
from tests.support.handmade_backups import write_record
from tests.support.take_backup import backup, whole

Pairs = dict[bytes, bytes]

LONG = b"long" * 100
"""A value that is too long for a write record, and is stored in the default CF."""


def at(minute: float) -> int:
    """Return the TSO that is `minute` minutes after a fixed time in 2023."""
    return compose(1_700_000_000_000 + int(minute * 60_000))


class Nights:
    """An open store and the repository of its backups; `options` apply to every backup."""

    def __init__(self, folder: Path, **options: Any) -> None:
        self.folder, self.repository = folder, folder / "repo"
        self.options = {"load_regions": whole, "incremental": True, **options}
        self.store = TikvStore(folder / "store")

    def put(self, key: bytes, minute: float, value: bytes = b"v") -> None:
        self.store.must_prewrite_put(key, value, key, at(minute) - 1)
        self.store.must_commit(key, at(minute) - 1, at(minute))

    def delete(self, key: bytes, minute: float) -> None:
        self.store.must_prewrite_delete(key, key, at(minute) - 1)
        self.store.must_commit(key, at(minute) - 1, at(minute))

    def ingest(self, minute: float, value: bytes, keys: Iterable[bytes]) -> None:
        """Ingest an SST file that sets `keys` to the short value `value`, as an import does."""
        path = self.folder / "ingested.sst"
        writer = SstFileWriter(Options(raw_mode=True))
        writer.open(str(path))
        for key in sorted(keys):
            record = write_record(b"P", at(minute) - 1, value)
            writer[versioned_key(key, at(minute))] = record
        writer.finish()
        self.store._families["write"].ingest_external_file([str(path)], IngestExternalFileOptions())
        path.unlink()

    def drop(self, start: bytes, end: bytes) -> None:
        """Remove all versions in a key range without MVCC deletes, as for a dropped table."""
        for family in ("write", "default"):
            self.store._families[family].delete_range(
                versioned_key(start, 2**64 - 1), versioned_key(end, 2**64 - 1)
            )

    def remove(self, key: bytes, minute: float) -> None:
        """Remove one version's write record from RocksDB, as for a small dropped table."""
        del self.store._families["write"][versioned_key(key, at(minute))]

    def compact(self, start: bytes, end: bytes) -> None:
        """Flush the write CF, and compact a key range of it."""
        family = self.store._families["write"]
        family.flush()
        family.compact_range(versioned_key(start, 2**64 - 1), versioned_key(end, 2**64 - 1))

    def restart(self) -> None:
        self.store.close()
        self.store = TikvStore(self.store.path)

    def back_up(self, name: str, minute: float, **options: Any) -> Report:
        given = {**self.options, **options}
        report = backup(self.store.path, self.repository, name=name, end_ts=at(minute), **given)
        assert report.status == "ok", report.errors
        return report

    def shown(self, name: str | None = None, cipher: Cipher | None = None) -> Pairs:
        return chain_shows(self.repository, name, cipher)

    @property
    def there(self) -> Pairs:
        return store_shows(self.store.path)


def chain_shows(repository: Path, name: str | None = None, cipher: Cipher | None = None) -> Pairs:
    """Return the key-value pairs of the backup chain that ends at `name`, or the newest backup."""
    with open_storage(replace(parse_storage(str(repository)), meta_cipher=cipher)) as storage:
        found = open_chain(storage, name, cipher=cipher).scan(b"", b"")
        return {answer.key: answer.value or b"" for answer in found}


def store_shows(path: Path, end_ts: int = 2**64 - 1) -> Pairs:
    """Return the key-value pairs that are visible at `end_ts`, read directly with RocksDB."""
    options = Options(raw_mode=True)
    families = dict.fromkeys(FAMILIES[1:], options)
    access = AccessType.read_only(False)
    db = Rdict(str(path), options, column_families=families, access_type=access)
    found: Pairs = {}
    decided = set()
    for key, record in db.get_column_family("write").items():
        assert isinstance(key, bytes)
        raw_key, ts = decode(key[1:-8]), decode_ts(key[-8:])
        version = parse_version(record)
        if raw_key in decided or ts > end_ts or version.kind not in "PD":
            continue
        decided.add(raw_key)
        if version.kind == "P" and version.short_value is None:
            value = db[versioned_key(raw_key, version.start_ts)]
            assert isinstance(value, bytes)
            found[raw_key] = value
        elif version.kind == "P":
            found[raw_key] = version.short_value or b""
    db.close()
    return found


def by_timestamps(plan, in_base, is_raw):
    """Replace the planner's `since_base`, to trust commit timestamps as earlier releases could."""
    plan = since_base(plan, in_base, is_raw)
    return replace(plan, ranges=tuple(replace(each, is_compared=False) for each in plan.ranges))
