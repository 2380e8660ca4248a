"""Read the SST files that a restore has ingested into the logged cluster, and copied into its log.

They are the files of the restored backup, with that backup's table IDs and timestamps. A reader
gets their keys under the new IDs, as if all were committed when the restore finished. They lie
between the base backup and the log: a logged write to a key wins, whatever its time.

The runs of a resumed restore can have the same keys, so files may overlap.

bkctl can encrypt its copies with the key of the cluster's backups. Such a file has the key's
fingerprint in its name. An IV proves nothing, because TiKV gives one to plaintext files too.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import reduce
from itertools import accumulate
from typing import TYPE_CHECKING

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.batch_join import aligned
from bkctl.codec.memcomparable import encode
from bkctl.codec.proto.log_backup_pb2 import IngestedSSTs
from bkctl.codec.string_assembly import concatenated, repeated
from bkctl.errors import CorruptionError, UsageError
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import DATA_PREFIX
from bkctl.pitr.log.metadata import is_log_path
from bkctl.pitr.log.part_reader import DamagedLogError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import DecryptingReader
from bkctl.repository.read.file_batches import Records, decode_pairs
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.sst.read.reader import SstReader
from bkctl.sst.read.record_batches import record_columns
from bkctl.storage.base import NotFoundError, RandomReader
from bkctl.tidb.tablecodec import table_of, table_prefix

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

KEY_MARK = "_key-"
"""Precedes the fingerprint in the name of an encrypted file."""

_KEY_CHECK = re.compile(rf"{KEY_MARK}([0-9a-f]{{16}})_[^/]*$")
_PREFIX_SIZE = len(table_prefix(0))
_BATCH_BYTES = 1 << 20
_BATCHES_BEFORE_SEEK = 2

Batches = Callable[[KeyRange], Iterator[PairBatch]]
"""Yields the pairs of a key range in order."""
OnDamage = Callable[[KeyRange, str], None]
"""Gets the keys that are skipped, and the reason."""


class CopiedFile(Struct, frozen=True, array_like=True):
    """An SST file of one table or partition. `keys` has the ID that is in the file."""

    name: str
    size: int
    sha256: bytes
    keys: KeyRange
    iv: bytes = b""

    @property
    def key_check(self) -> str:
        """The fingerprint of the file's key, or "" if it is not encrypted."""
        return match[1] if (match := _KEY_CHECK.search(self.name)) else ""

    def cipher(self, log: BackupDir) -> Cipher | None:
        """Return the file's key, if it is among those of the log's storage."""
        given = log.storage.meta_cipher
        return given.of(self.key_check) if given and self.key_check in given.check_values else None

    def _plain(self, stored: RandomReader, log: BackupDir) -> RandomReader:
        if not self.key_check:
            return stored
        if (cipher := self.cipher(log)) is None:
            raise UsageError(
                f"{log.where}: a restore has copied encrypted files into the log, which need the "
                f"backups' key with the fingerprint {self.key_check}; specify it with "
                "--crypter.method and --crypter.key-file, which you can repeat"
            )
        try:
            return DecryptingReader(stored, cipher, self.iv)
        except ValueError as e:
            raise CorruptionError(str(e)) from None

    @contextmanager
    def opened(self, log: BackupDir) -> Iterator[SstReader]:
        """Open the file, and raise DamagedLogError if it, or a read in the block, shows damage.

        Raise UsageError if its key is missing.
        """
        try:
            with log.open_file(self.name) as stored:
                if self.size and stored.size != self.size:
                    raise CorruptionError(f"it has {stored.size} bytes, not {self.size}")
                sst = SstReader(self._plain(stored, log), "SST format")
                # Readers skip files by these bounds, which have no checksum.
                first = next(sst.entries(None, ahead=False), None)
                is_below = first is not None and first[0] < _data_key(self.keys.start_key)
                if is_below or next(sst.entries(_data_key(self.keys.end_key), ahead=False), None):
                    raise CorruptionError("it has keys outside the range in its metadata")
                yield sst
        except DamagedLogError:
            raise
        except (NotFoundError, CorruptionError) as e:
            what = "is missing" if isinstance(e, NotFoundError) else f"is corrupt: {e}"
            message = f"{log.where}: the log file {self.name} {what}"
            raise DamagedLogError(message, self.name, what) from None


class IngestedFile(Struct, frozen=True, array_like=True):
    """A write CF file, and the default CF files that may have its long values, in key order.

    `keys` are its keys in the logged cluster, which count as committed at `ts`.
    """

    keys: KeyRange
    writes: CopiedFile
    values: tuple[CopiedFile, ...]
    ts: int = 0

    @property
    def size(self) -> int:
        return self.writes.size + sum(each.size for each in self.values)

    def batches(self, log: BackupDir, keys: KeyRange) -> Iterator[PairBatch]:
        """Yield the pairs of `keys`, which must overlap the file's; raise DamagedLogError."""
        old, new = (each.start_key[:_PREFIX_SIZE] for each in (self.writes.keys, self.keys))
        own = KeySet((self.keys,)).within(keys).span
        start, end = (old + key[_PREFIX_SIZE:] for key in (own.start_key, own.end_key))

        def values(first: bytes) -> Records:
            for each in self.values:
                if first < _data_key(each.keys.end_key):
                    with each.opened(log) as other:
                        yield from record_columns(other, first, _BATCH_BYTES)

        with self.writes.opened(log) as sst:
            records = record_columns(sst, _data_key(start), _BATCH_BYTES, _data_key(end))
            last = None
            for stored in decode_pairs(records, end, values):
                batch = stored.without(~stored.keys.differs_from_previous(last))
                last = stored.keys[len(stored) - 1]
                if count := len(batch):
                    moved = concatenated(repeated(new, count), batch.keys.trimmed(_PREFIX_SIZE, 0))
                    yield replace(batch, keys=moved, commit_ts=np.full(count, self.ts, np.uint64))


def files_of(run: IngestedSSTs) -> list[IngestedFile]:
    """Return the files of one run of a restore; raise CorruptionError if they make no sense."""
    new_ids = {each.ancestor_upstream: each.upstream for each in run.rewritten_tables}
    is_rewritten = any(old != new for old, new in new_ids.items())
    writes, values = (defaultdict[int, list[CopiedFile]](list) for _ in range(2))
    for each in run.files:
        family = each.name.removesuffix(".sst").rpartition("_")[2]
        table_id = table_of(each.start_key)
        if (
            not is_log_path(each.name)
            or family not in ("write", "default")
            or not table_id
            or table_id != table_of(each.end_key)
            or each.start_key >= each.end_key
            or (is_rewritten and table_id not in new_ids)
        ):
            raise CorruptionError("it describes an invalid SST file")
        keys = KeyRange(each.start_key, each.end_key)
        file = CopiedFile(each.name, each.size, each.sha256, keys, each.cipher_iv)
        (writes if family == "write" else values)[table_id].append(file)
    found = []
    for table_id, own in writes.items():
        prefix = table_prefix(new_ids.get(table_id) or table_id)
        # The two families need not be cut at the same keys.
        long = sorted(values[table_id], key=_start_key)
        reached = list(accumulate((each.keys.end_key for each in long), max))
        for file in own:
            start, end = file.keys.start_key, file.keys.end_key
            near = long[bisect_right(reached, start) : bisect_left(long, end, key=_start_key)]
            moved = KeyRange(prefix + start[_PREFIX_SIZE:], prefix + end[_PREFIX_SIZE:])
            found.append(IngestedFile(moved, file, tuple(near)))
    return found


class IngestedRows(Struct, frozen=True, array_like=True):
    """The files of some restores, in `layers` that are each sorted and without overlaps."""

    layers: tuple[tuple[IngestedFile, ...], ...] = ()

    @classmethod
    def of(cls, files: Iterable[IngestedFile]) -> IngestedRows:
        layers: list[list[IngestedFile]] = []
        for file in sorted(files, key=_start_key):
            free = (each for each in layers if each[-1].keys.end_key <= file.keys.start_key)
            if (layer := next(free, None)) is None:
                layers.append(layer := [])
            layer.append(file)
        return cls(tuple(map(tuple, layers)))

    def __bool__(self) -> bool:
        return bool(self.layers)

    @property
    def files(self) -> list[IngestedFile]:
        """All files, in the order of their first keys."""
        return sorted((file for layer in self.layers for file in layer), key=_start_key)

    def within(self, keys: KeyRange) -> IngestedRows:
        """Return the files that overlap `keys`."""
        found = []
        for layer in self.layers:
            first = bisect_right(layer, keys.start_key, key=lambda each: each.keys.end_key)
            stop = bisect_left(layer, keys.end_key, key=_start_key) if keys.end_key else None
            found.append(layer[first:stop])
        return IngestedRows(tuple(filter(None, found)))

    def batches(
        self, log: BackupDir, keys: KeyRange, on_damage: OnDamage | None = None
    ) -> Iterator[PairBatch]:
        """Yield the pairs of `keys` in order. Without `on_damage`, raise DamagedLogError."""

        def read(layer: Iterable[IngestedFile]) -> Iterator[PairBatch]:
            for file in layer:
                try:
                    yield from file.batches(log, keys)
                except DamagedLogError as e:
                    if on_damage is None:
                        raise
                    on_damage(file.keys, f"the log file {e.path} {e.what}")

        return overlay(*map(read, self.within(keys).layers))


class IngestedCursor:
    """Looks up ascending keys below `end` in the pairs that `read` yields."""

    def __init__(self, read: Batches, end: bytes) -> None:
        self._read, self._end = read, end
        self._batches: Iterator[PairBatch] | None = None
        self._batch: PairBatch | None = None

    def get(self, raw_key: bytes) -> bytes | None:
        """Return the value of a key, or None if it was not ingested."""
        skipped = 0
        while self._batches is None or (self._batch and _last_key(self._batch) < raw_key):
            if self._batches is None or skipped == _BATCHES_BEFORE_SEEK:
                self._batches = self._read(KeyRange(raw_key, self._end))
            self._batch, skipped = next(self._batches, None), skipped + 1
        if (batch := self._batch) is None:
            return None
        at = bisect_left(batch.keys, raw_key)
        return batch.values[at] if batch.keys[at] == raw_key and not batch.is_deleted[at] else None


def overlay(*streams: Iterator[PairBatch]) -> Iterator[PairBatch]:
    """Merge sorted streams. For a key that several have, the last stream wins."""
    return (reduce(PairBatch.overlaid, step.values()) for step in aligned(streams))


def _last_key(batch: PairBatch) -> bytes:
    return batch.keys[len(batch) - 1]


def _start_key(file: CopiedFile | IngestedFile) -> bytes:
    return file.keys.start_key


def _data_key(raw_key: bytes) -> bytes:
    return DATA_PREFIX + encode(raw_key)
