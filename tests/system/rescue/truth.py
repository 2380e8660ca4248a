"""Work out what the undamaged stores of a real cluster hold, and check it against TiKV's answer."""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import reduce
from itertools import accumulate
from operator import xor
from pathlib import Path

import msgspec
from msgspec import Struct

from bkctl.codec.crc64 import crc64
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, decode_data_key, split_versioned
from bkctl.mvcc.format.write import DELETE, PUT, parse_write
from bkctl.raft.stores import open_stores
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.read.backup_reader import BackupSnapshot
from bkctl.storage.url import open_storage, parse_storage
from bkctl.store.db.database import Database
from bkctl.store.db.open_database import open_database
from bkctl.store.open_store import SourceOptions
from tests.support import real_stores
from tests.system.rescue.damage import files_by_kind
from tests.system.rescue.forks import run_bkctl

Totals = tuple[int, int, int]
"""The number of rows, their bytes and their crc64xor."""

_History = dict[bytes, dict[int, bytes | None]]
"""The value of each key by commit timestamp; None stands for a delete."""

_DIGEST = 12


class Truth(Struct, frozen=True, gc=False):
    """The rows of a cluster, in a form that is quick to compare.

    - `keys`, `digests`: the visible rows in key order, and the `digest` of each.
    - `sizes`, `checksums`: the bytes and the crc64xor of the first 0, 1, 2... visible rows.
    - `committed`: the `digest` of every row that was ever committed.
    - `kinds`: the stores' files by kind.
    """

    keys: list[bytes]
    digests: list[bytes]
    sizes: list[int]
    checksums: list[int]
    committed: frozenset[bytes]
    kinds: dict[str, list[str]]

    @classmethod
    def of(
        cls,
        visible: dict[bytes, bytes],
        older: Iterable[tuple[bytes, bytes]],
        kinds: dict[str, list[str]],
    ) -> Truth:
        rows = sorted(visible.items())
        digests = [digest(*row) for row in rows]
        return cls(
            [key for key, _ in rows],
            digests,
            [0, *accumulate(len(key) + len(value) for key, value in rows)],
            [0, *accumulate((crc64(key + value) for key, value in rows), xor)],
            frozenset([*digests, *(digest(*row) for row in older)]),
            kinds,
        )

    def span(self, start: bytes, end: bytes) -> range:
        """Return the positions of the visible rows in a key range; an empty `end` is unbounded."""
        stop = bisect_left(self.keys, end) if end else len(self.keys)
        return range(bisect_left(self.keys, start), stop)

    def totals(self, span: range) -> Totals:
        size = self.sizes[span.stop] - self.sizes[span.start]
        return len(span), size, self.checksums[span.stop] ^ self.checksums[span.start]


def digest(key: bytes, value: bytes) -> bytes:
    return hashlib.blake2b(b"%d %b%b" % (len(key), key, value), digest_size=_DIGEST).digest()


def master_key(name: str) -> Path | None:
    path = real_stores.require_real(name) / "master.key"
    return path if path.exists() else None


def store_arguments(name: str, root: Path) -> list[str]:
    """Return the options that name the stores in `root`, which are those of the set `name`."""
    arguments = [word for store in sorted(root.iterdir()) for word in ("--db", str(store))]
    return [*arguments, *key_arguments(name)]


def key_arguments(name: str) -> list[str]:
    return ["--master-key", str(key)] if (key := master_key(name)) else []


def load(folder: Path) -> Truth:
    return msgspec.msgpack.decode((folder / "truth").read_bytes(), type=Truth)


def prepare(name: str, folder: Path) -> None:
    """Unpack the data set `name` into `folder`/stores, and save its expected rows for `load`.

    This starts RocksDB's threads, so it needs a process of its own.
    """
    root, repository = folder / "stores", folder / "repository"
    stores = real_stores.unpack(name, root)
    options = [*store_arguments(name, root), "--storage", str(repository), "--name", "whole"]
    options += ["--crypter.method", "plaintext"]
    outcome = run_bkctl(["backup", *options, "--resolve-locks"], folder, "backup")
    assert outcome.exit == 0, outcome.stderr
    with open_storage(parse_storage(str(repository))) as storage:
        backup = BackupDir(storage, "whole")
        visible = dict(BackupSnapshot(backup, backup.read_meta().files).pairs(b"", b""))

    history: _History = defaultdict(dict)
    locked: set[bytes] = set()
    families: dict[str, str] = {}
    each = [SourceOptions(store, folder, master_key=master_key(name)) for store in stores]
    opened = open_stores(each, selects_replicas=True)
    with opened:
        for store, source in zip(stores, opened.own, strict=True):
            families |= {f"{store.name}/db/{f.name}": f.family for f in source.live_files()}
            database = open_database(source.db_dir, source.path)
            _add_versions(database, history)
            locked |= {decode_data_key(key) for key, _ in _records(database, "lock")}
            database.close()
    _check(name, history, visible, locked)
    older = ((k, v) for k, versions in history.items() for v in versions.values() if v is not None)
    truth = Truth.of(visible, older, files_by_kind(root, families))
    (folder / "truth.new").write_bytes(msgspec.msgpack.encode(truth))
    (folder / "truth.new").rename(folder / "truth")


def _records(database: Database, family: str) -> Iterator[tuple[bytes, bytes]]:
    scan = database.scan_columns(family, DATA_PREFIX, DATA_END)
    while (batch := scan.take()) is not None:
        keys, values = batch[0], batch[1]
        for position in range(len(keys)):
            yield keys[position], values[position]


def _add_versions(database: Database, history: _History) -> None:
    long_values = {split_versioned(key): value for key, value in _records(database, "default")}
    for data_key, stored in _records(database, "write"):
        (key, commit_ts), record = split_versioned(data_key), parse_write(stored)
        if record.write_type == DELETE:
            history[key][commit_ts] = None
        elif record.write_type == PUT:
            value = record.short_value
            history[key][commit_ts] = long_values[key, record.start_ts] if value is None else value


def _rows_at(history: _History, ts: int) -> dict[bytes, bytes]:
    newest = (
        (key, versions.get(max((each for each in versions if each <= ts), default=0)))
        for key, versions in history.items()
    )
    return {key: value for key, value in newest if value is not None}


def _check(name: str, history: _History, visible: dict[bytes, bytes], locked: set[bytes]) -> None:
    """Check the versions against TiKV's own backups, and the visible rows against the versions."""
    for window in real_stores.truth(name).get("windows", ()):
        if window["start_ts"]:
            continue
        start, end = bytes.fromhex(window["start_key"]), bytes.fromhex(window["end_key"])
        rows = [
            key + value
            for key, value in _rows_at(history, window["end_ts"]).items()
            if start <= key and (not end or key < end)
        ]
        found = len(rows), sum(map(len, rows)), reduce(xor, map(crc64, rows), 0)
        expected = window["total_kvs"], window["total_bytes"], int(window["crc64xor"], 16)
        assert found == expected, f"{name}, {window['name']}: {found}, but TiKV had {expected}"
    different = {key for key, _ in _rows_at(history, 1 << 64).items() ^ visible.items()}
    assert different <= locked, f"{name}: the backup differs from the newest versions"
