"""Write a model's versions into a store with `tikvgen`, with or without Titan and encryption.

master/     the RocksDB that `tikvgen` keeps open
store/db/   its files as a killed TiKV would leave them; an SST file is copied only once
"""

from __future__ import annotations

import shutil
import struct
import subprocess
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path

from tests.store.at_rest import EncryptedStore
from tests.store.titan import blob_writer
from tests.store.titan.blob_writer import BlobFileWriter, string, varint
from tests.store.titan.titan_store import MANIFEST, _change_kinds
from tests.system.uneven.model import Version
from tests.system.uneven.plan import Plan
from tests.system.uneven.raft_log import CONF_VER, Records, write_raft_log
from tests.tidb.made import eb

DEFAULT, LOCK, WRITE, RAFT = FAMILIES = range(4)
SHORT_VALUE_MAX = 255
_CLUSTER_ID = 7017629392171242369


class Store:
    """A store in `folder`, of the kind that `plan` describes."""

    def __init__(self, tikvgen: Path, folder: Path, plan: Plan) -> None:
        self.path = folder / "store"
        self._master, self._db = folder / "master", self.path / "db"
        self._db.mkdir(parents=True)
        self.encryption = EncryptedStore(self.path) if plan.is_encrypted else None
        self._min_blob_size = min_blob_size = plan.min_blob_size
        self._has_raft_log, self._applied = plan.has_raft_log, 5
        self._blob_indexes: set[bytes] = set()
        self._blob_edits = [blob_writer.next_file(2)]
        if min_blob_size:
            (self._db / "titandb").mkdir()
            (self._db / "titandb" / "CURRENT").write_text(f"{MANIFEST}\n")
        self._command = [tikvgen, self._master, "script", "none" if min_blob_size else "lz4"]
        self._start()
        self._memtable: Records = {}
        self._memtable[DEFAULT, b"\x01\x01"] = _number(1, _CLUSTER_ID) + _number(2, 1)
        self._region_ids: dict[bytes, int] = {}

    def close(self) -> None:
        self._process.communicate()
        assert self._process.returncode == 0

    def restart(self) -> None:
        """Open RocksDB again, which flushes its WAL and starts a new MANIFEST."""
        self.close()
        self._start()

    def add(self, versions: Iterable[Version]) -> None:
        for key, kind, start_ts, commit_ts, value, _ in versions:
            data_key = b"z" + eb(key)
            record = kind + varint(start_ts) + self._put_value(data_key, kind, start_ts, value)
            self._memtable[WRITE, data_key + _suffix(commit_ts)] = record

    def remove(self, versions: Iterable[Version], *, only_values: bool = False) -> None:
        """Delete the records of versions, as GC does."""
        for version in versions:
            data_key = b"z" + eb(version.key)
            if len(version.value) > SHORT_VALUE_MAX:
                self._memtable[DEFAULT, data_key + _suffix(version.start_ts)] = None
            if not only_values:
                self._memtable[WRITE, data_key + _suffix(version.commit_ts)] = None

    def prewrite(self, versions: Iterable[Version], primary: bytes) -> None:
        for key, kind, start_ts, _, value, _ in versions:
            data_key = b"z" + eb(key)
            lock = kind + varint(2 * len(primary)) + primary + varint(start_ts) + varint(3000)
            self._memtable[LOCK, data_key] = lock + self._put_value(data_key, kind, start_ts, value)

    def unlock(self, key: bytes) -> None:
        self._memtable[LOCK, b"z" + eb(key)] = None

    def split(self, keys: Sequence[bytes]) -> None:
        """Split the Regions at `keys`."""
        for key in (b"", *map(eb, keys)):
            self._region_ids.setdefault(key, 2 + 2 * len(self._region_ids))
        epoch = _number(1, CONF_VER) + _number(2, len(self._region_ids))
        for start, end in pairwise([*sorted(self._region_ids), b""]):
            region_id = self._region_ids[start]
            peer = _number(1, region_id + 1) + _number(2, 1)
            fields = enumerate((start, end, epoch, peer), 2)
            region = _number(1, region_id) + b"".join(_field(n, each) for n, each in fields if each)
            self._memtable[RAFT, b"\x01\x03" + struct.pack(">QB", region_id, 1)] = _field(2, region)

    def flush(self) -> None:
        if self._min_blob_size:
            self._write_blob_file()
        self._write()
        for family in FAMILIES:
            self._send(b"F", family)

    def compact(self, level: int, file_size: int) -> None:
        """Move all files of level 0 to `level`."""
        for family in FAMILIES:
            self._send(b"C", family, b"%d" % level, b"%d" % file_size)

    def publish(self) -> None:
        """Bring the data directory up to date. What was not flushed is in its WAL or Raft log."""
        if self._has_raft_log:
            self._write_through_raft()
        else:
            self._write()
        self._send(b"L", DEFAULT)
        self._input.flush()
        with_values = self._output.readline().decode().split()
        for path in self._db.iterdir():
            if path.is_file() and not (self._master / path.name).exists():
                path.unlink()
                if self.encryption:
                    del self.encryption.infos[f"{self.encryption.seen_at}/db/{path.name}"]
        for path in sorted(self._master.iterdir()):
            copy = self._db / path.name
            if path.name.startswith("LO") or (path.suffix == ".sst" and copy.exists()):
                continue
            shutil.copyfile(path, copy)
            if self._blob_indexes and path.name in with_values:
                _change_kinds(copy, self._blob_indexes)
            if path.name != "CURRENT":
                self._encrypt(path.name)
        if self._min_blob_size:
            (self._db / "titandb" / MANIFEST).write_bytes(blob_writer.log(self._blob_edits))
            self._encrypt(f"titandb/{MANIFEST}")
        if self.encryption:
            self.encryption.write_file_dict()

    def _put_value(self, data_key: bytes, kind: bytes, start_ts: int, value: bytes) -> bytes:
        """Write a long value, or return the field of a write record or a lock with a short one."""
        if len(value) <= SHORT_VALUE_MAX:
            return b"v%c%s" % (len(value), value) if kind == b"P" else b""
        self._memtable[DEFAULT, data_key + _suffix(start_ts)] = value
        return b""

    def _write_through_raft(self) -> None:
        """Write the memtable's data only to the Raft log, and keep it for the next write."""
        unapplied = {place: value for place, value in self._memtable.items() if place[1] >= b"z"}
        for place in unapplied:
            del self._memtable[place]
        engine = self.path / "raft-engine"
        states = write_raft_log(engine, self._region_ids, self._applied, unapplied)
        self._applied += len(unapplied)
        self._memtable.update({(RAFT, key): state for key, state in states.items()})
        self._write()
        self._memtable = unapplied
        if self.encryption:
            for path in sorted(engine.iterdir()):
                self.encryption.encrypt(f"{engine.name}/{path.name}")

    def _start(self) -> None:
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(self._command, stdin=pipe, stdout=pipe)
        assert self._process.stdin
        assert self._process.stdout
        self._input, self._output = self._process.stdin, self._process.stdout

    def _send(self, command: bytes, family: int = 0, a: bytes = b"", b: bytes = b"") -> None:
        self._input.write(struct.pack("<cBII", command, family, len(a), len(b)) + a + b)

    def _write(self) -> None:
        for number, ((family, key), value) in enumerate(self._memtable.items(), 1):
            self._send(b"D" if value is None else b"P", family, key, value or b"")
            if number % 1000 == 0 or number == len(self._memtable):
                self._send(b"W")
        self._memtable.clear()

    def _write_blob_file(self) -> None:
        """Replace the memtable's large values with blob indexes, as Titan's flush does."""
        blobs = BlobFileWriter(2 * len(self._blob_edits), codec=blob_writer.ZSTD)
        for (family, key), value in sorted(self._memtable.items()):
            if family == DEFAULT and value and len(value) >= self._min_blob_size:
                index = self._memtable[family, key] = blobs.add(key, value)
                self._blob_indexes.add(index)
        if blobs.keys:
            name = f"titandb/{blobs.number:06}.blob"
            (self._db / name).write_bytes(blobs.finish())
            self._encrypt(name)
            self._blob_edits.append(blob_writer.next_file(blobs.number + 1) + blobs.added())

    def _encrypt(self, name: str) -> None:
        if self.encryption:
            self.encryption.encrypt(f"db/{name}")


def _suffix(ts: int) -> bytes:
    return struct.pack(">q", ~ts)


def _number(field: int, number: int) -> bytes:
    return varint(field << 3) + varint(number)


def _field(field: int, content: bytes) -> bytes:
    return varint(field << 3 | 2) + string(content)
