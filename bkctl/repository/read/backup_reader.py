"""Read a key range from the SST files of a backup or a backup chain, by key or in batches.

A backup has one version of each key: a put or, in an incremental backup, possibly a delete. Its
files of one column family do not overlap. `merge_chain` combines the backups of a chain for every
reader of decoded key-value pairs.
"""

from __future__ import annotations

import contextlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import TYPE_CHECKING, Protocol

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.batch_join import aligned
from bkctl.codec.memcomparable import encode, first_key_from
from bkctl.errors import CorruptionError, UsageError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, TS_SIZE, encode_ts, split_versioned
from bkctl.mvcc.format.raw_value import parse_raw_value
from bkctl.mvcc.format.write import PUT, parse_write
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.encryption import plain_reader, stored_end, stored_extent
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta
from bkctl.repository.catalog.entries.file_stats import file_column_family
from bkctl.repository.read.file_batches import Records, decode_pairs
from bkctl.repository.read.pair_batches import BackedUpVersion, PairBatch, in_batches
from bkctl.sst.read.reader import SstReader
from bkctl.sst.read.record_batches import record_columns
from bkctl.storage.base import NotFoundError, read_many
from bkctl.store.datadir.store_ident import expired_by, has_plain_keys
from bkctl.user_data import private_key

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

# The uncompressed size of one backup's batch, and of the batches of all backups of a chain.
_BATCH_BYTES, _CHAIN_BYTES = 1 << 20, 8 << 20

_SAMPLED_FILES = 8

_Pairs = Iterator[tuple[bytes, bytes]]


class VersionReader(Protocol):
    """The interface for reading the values and deletions that one backup contains, in key order."""

    def versions(
        self, start: bytes, end: bytes, *, ahead: bool = True
    ) -> Iterator[BackedUpVersion]:
        """Yield the versions of the raw user keys in [start, end), in key order.

        An empty `end` is unbounded. `ahead` enables read-ahead, for scans. Raise CorruptionError if
        a file is corrupt, and StorageError if it cannot be read.
        """

    def batches(self, start: bytes, end: bytes, plain_bytes: int) -> Iterator[PairBatch]:
        """Yield the puts and deletes of the raw user keys in [start, end), in sorted batches.

        Each batch is decoded from about `plain_bytes` uncompressed bytes of each column family, or
        fewer. The errors are the same as for `versions`.
        """

    def files_in(self, start: bytes, end: bytes) -> Iterator[BackupFile]:
        """Yield the files from which the raw user keys in [start, end) are read."""


class Encoding(Struct, frozen=True):
    """The settings for decoding a backup's files. RawKV TTLs are evaluated at the TSO `end_ts`."""

    is_raw_kv: bool
    api_version: int
    end_ts: int

    @classmethod
    def of(cls, meta: BackupMeta, end_ts: int) -> Encoding:
        """Return the encoding of a backup, in a chain that ends at `end_ts`."""
        return cls(meta.is_raw_kv, meta.api_version, end_ts)


def open_versions(
    backup_dir: BackupDir,
    files: Iterable[BackupFile],
    encoding: Encoding,
    cipher: Cipher | None,
    *,
    reads_all: bool = False,
) -> VersionReader:
    """Return a reader of a backup's `files`; raise UsageError for RawKV data of several CFs.

    `reads_all` promises that no scan is abandoned early, so its range can be downloaded ahead.
    """
    named = [each if each.cf else replace(each, cf=file_column_family(each)) for each in files]
    if not encoding.is_raw_kv:
        return BackupSnapshot(backup_dir, named, cipher, reads_all=reads_all)
    if len(families := {each.cf for each in named}) > 1:
        raise UsageError(
            f"{backup_dir.where} cannot be read: it has RawKV data of several column families "
            f"({', '.join(sorted(families))}); restore it with br"
        )
    return RawSnapshot(backup_dir, named, cipher, encoding.api_version, encoding.end_ts)


class _SortedFiles:
    """Reads a backup's SST files of one column family, in key order."""

    def __init__(
        self,
        backup_dir: BackupDir,
        files: Iterable[BackupFile],
        cipher: Cipher | None,
        *,
        checks_sizes: bool = False,
    ) -> None:
        self._backup_dir, self._cipher, self._checks_sizes = backup_dir, cipher, checks_sizes
        self._files = sorted(files, key=_file_start_key)

    def between(self, start: bytes, end: bytes) -> Iterator[BackupFile]:
        """Yield the files that overlap the key range [start, end)."""
        first = bisect_right(self._files, start, key=_file_start_key) - 1
        for number in range(max(0, first), len(self._files)):
            file = self._files[number]
            if end and file.start_key >= end:
                return
            file_end = file.keys.end_key
            if not file_end or start < file_end:
                yield file

    def open(
        self,
        file: BackupFile,
        opened: contextlib.ExitStack,
        whole: int = 0,
        bounds: tuple[bytes, bytes] | None = None,
    ) -> SstReader:
        """Open a backup's SST file until the exit stack `opened` is closed.

        A file of up to `whole` bytes is fetched at once, and the data keys `bounds` ahead.
        """
        end = stored_end(file, whole)
        stored = opened.enter_context(self._backup_dir.open_file(file.name, end, file.size))
        if self._checks_sizes and stored.size != file.size:
            raise CorruptionError(f"{file.name}: the file's size does not match backupmeta")
        sst = SstReader(plain_reader(stored, file, self._cipher), file.name)
        if bounds is not None and end < stored.size:
            stored.expect(*stored_extent(file, *sst.extent(*bounds)))
        return sst


class BackupSnapshot:
    """Reads the key-value pairs of a transactional backup, which need not be published yet."""

    def __init__(
        self,
        backup_dir: BackupDir,
        files: Iterable[BackupFile],
        cipher: Cipher | None = None,
        *,
        reads_all: bool = False,
        checks_sizes: bool = False,
    ) -> None:
        """Prepare to read a backup, given all its SST `files`; `cipher` decrypts encrypted ones."""
        files, self._reads_all = list(files), reads_all
        writes = (file for file in files if file.cf == "write")
        self._writes = _SortedFiles(backup_dir, writes, cipher, checks_sizes=checks_sizes)
        self._defaults = {file.start_key: file for file in files if file.cf == "default"}

    def pairs(self, start: bytes, end: bytes) -> _Pairs:
        """Yield the backup's key-value pairs in the raw key range [start, end), in key order.

        Deleted keys are skipped. Raise CorruptionError if a file is corrupt, and StorageError if it
        cannot be read.
        """
        return pairs_of_chain([(self, ALL_KEYS)], start, end)

    def versions(
        self, start: bytes, end: bytes, *, ahead: bool = True
    ) -> Iterator[BackedUpVersion]:
        for file in self._writes.between(start, end):
            yield from self._read_file_versions(file, start, end, ahead=ahead)

    def batches(self, start: bytes, end: bytes, plain_bytes: int) -> Iterator[PairBatch]:
        for file in self._writes.between(start, end):
            rest = start
            try:
                for batch in self._read_file_batches(file, start, end, plain_bytes):
                    yield batch
                    rest = batch.keys[len(batch) - 1] + b"\0"
            except (CorruptionError, NotFoundError):
                # Reading by key yields the pairs before the fault, and raises the exact error. A
                # fault may also be in a block after `end`, which is then not read.
                versions = self._read_file_versions(file, rest, end, ahead=True)
                yield from in_batches(versions, plain_bytes)

    def files_in(self, start: bytes, end: bytes) -> Iterator[BackupFile]:
        for file in self._writes.between(start, end):
            yield file
            if (default := self._defaults.get(file.start_key)) is not None:
                yield default

    def spread_keys(self, start: bytes, end: bytes, count: int) -> list[bytes]:
        """Return up to `count` keys that divide [start, end) evenly, from a few files' indexes."""
        files = evenly(list(self._writes.between(start, end)), _SAMPLED_FILES)
        lower, upper = DATA_PREFIX + encode(start), DATA_PREFIX + encode(end)
        found: list[bytes] = []
        for file in files:
            with contextlib.ExitStack() as opened:
                separators = self._writes.open(file, opened).block_index()[0]
            inner = evenly([each for each in separators[:-1] if lower < each < upper], count)
            found += max(start, file.start_key), *(first_key_from(each[1:]) for each in inner)
        return evenly(found, count)

    def _read_file_batches(
        self, file: BackupFile, start: bytes, end: bytes, plain_bytes: int
    ) -> Iterator[PairBatch]:
        with contextlib.ExitStack() as opened:

            def records(of: BackupFile, first: bytes) -> Records:
                if not self._reads_all:
                    return record_columns(self._writes.open(of, opened), first, plain_bytes)
                whole = plain_bytes if KeySet((KeyRange(start, end),)).has(of.keys) else 0
                bounds = first, DATA_PREFIX + encode(end) if end else DATA_END
                sst = self._writes.open(of, opened, whole, bounds)
                return record_columns(sst, first, plain_bytes, bounds[1])

            writes = records(file, DATA_PREFIX + encode(start))
            yield from decode_pairs(writes, end, lambda key: records(self._default_of(file), key))

    def _default_of(self, file: BackupFile) -> BackupFile:
        """Return the default CF file that has the long values of a write CF file."""
        default = self._defaults.get(file.start_key)
        if default is None:
            raise CorruptionError(
                f"{file.name}: the backup is corrupt: this write CF file refers to values in the "
                "default CF, but the backup has no default CF file for its key range"
            )
        return default

    def _read_file_versions(
        self, file: BackupFile, start: bytes, end: bytes, *, ahead: bool
    ) -> Iterator[BackedUpVersion]:
        first = DATA_PREFIX + encode(start)
        with contextlib.ExitStack() as opened:
            default_cf_values: _Pairs | None = None
            for data_key, stored in self._writes.open(file, opened).entries(first, ahead=ahead):
                raw_key, commit_ts = split_versioned(data_key)
                if end and raw_key >= end:
                    return
                record = parse_write(stored)
                if record.write_type != PUT:
                    yield BackedUpVersion(raw_key, None, commit_ts)
                    continue
                if record.short_value is not None:
                    yield BackedUpVersion(raw_key, record.short_value, commit_ts)
                    continue
                wanted = data_key[:-TS_SIZE] + encode_ts(record.start_ts)
                if default_cf_values is None:
                    default = self._writes.open(self._default_of(file), opened)
                    default_cf_values = default.entries(wanted, ahead=ahead)
                yield BackedUpVersion(
                    raw_key, _find(default_cf_values, wanted, file.name), commit_ts
                )


class RawSnapshot:
    """Reads the key-value pairs of a RawKV backup.

    A pair is marked as expired if its TTL had ended by the TSO `end_ts`.
    """

    def __init__(
        self,
        backup_dir: BackupDir,
        files: Iterable[BackupFile],
        cipher: Cipher | None,
        api_version: int,
        end_ts: int,
    ) -> None:
        """Prepare to read `files`, which must be all of the backup's files of one column family."""
        self._files = _SortedFiles(backup_dir, files, cipher)
        self._api_version = api_version
        self._expired_by = expired_by(end_ts, api_version)
        self._is_plain = has_plain_keys(True, api_version)

    def versions(
        self, start: bytes, end: bytes, *, ahead: bool = True
    ) -> Iterator[BackedUpVersion]:
        first = DATA_PREFIX + (start if self._is_plain else encode(start))
        for file in self._files.between(start, end):
            with contextlib.ExitStack() as opened:
                for data_key, stored in self._files.open(file, opened).entries(first, ahead=ahead):
                    raw_key, ts = data_key[1:], 0
                    if not self._is_plain:
                        raw_key, ts = split_versioned(data_key)
                    if end and raw_key >= end:
                        return
                    yield self._version(file, raw_key, ts, stored)

    def batches(self, start: bytes, end: bytes, plain_bytes: int) -> Iterator[PairBatch]:
        return in_batches(self.versions(start, end), plain_bytes)

    def files_in(self, start: bytes, end: bytes) -> Iterator[BackupFile]:
        return self._files.between(start, end)

    def _version(self, file: BackupFile, raw_key: bytes, ts: int, stored: bytes) -> BackedUpVersion:
        try:
            found = parse_raw_value(stored, self._api_version)
        except CorruptionError as e:
            raise CorruptionError(
                f"{file.name}: cannot decode the RawKV value of key {private_key(raw_key)}: {e}"
            ) from None
        if found.is_deleted:
            return BackedUpVersion(raw_key, None, ts)
        if found.has_expired(self._expired_by):
            return BackedUpVersion(raw_key, None, ts, has_expired=True)
        return BackedUpVersion(raw_key, found.value, ts, expiry=found.expiry)


def pairs_of_chain(
    layers: Sequence[tuple[VersionReader, KeySet]], start: bytes, end: bytes
) -> _Pairs:
    """Yield the key-value pairs in [start, end) that restoring a backup chain would produce.

    `layers` are the backups, oldest first, each with the set of keys to read from it.
    """
    for batch in batches_of_chain(layers, start, end):
        yield from zip(batch.keys.tolist(), batch.values.tolist(), strict=True)


def batches_of_chain(
    layers: Sequence[tuple[VersionReader, KeySet]], start: bytes, end: bytes
) -> Iterator[PairBatch]:
    """Yield the key-value pairs of a backup chain in [start, end), in non-empty batches."""
    for batch in merge_chain(layers, start, end):
        if len(existing := batch.without(batch.is_deleted)):
            yield existing


def merge_chain(
    layers: Sequence[tuple[VersionReader, KeySet]], start: bytes, end: bytes
) -> Iterator[PairBatch]:
    """Yield the newest version of each key in [start, end), deletes too, in non-empty batches.

    `layers` are the backups, oldest first, each with the set of keys to read from it.
    """
    plain_bytes = min(_BATCH_BYTES, _CHAIN_BYTES // max(1, len(layers)))

    def read(number: int, backup: VersionReader, usable: KeySet) -> Iterator[PairBatch]:
        last_key = None
        for keys in usable.within(KeyRange(start, end)).ranges:
            for batch in backup.batches(keys.start_key, keys.end_key, plain_bytes):
                # Should a file have several versions of a key, the first one is the newest.
                newest = batch.without(~batch.keys.differs_from_previous(last_key))
                last_key = batch.keys[len(batch) - 1]
                if len(newest):
                    yield replace(newest, backups=np.full(len(newest), number))

    # Each backup's first batch takes several requests, which need not wait for the other backups'.
    streams = (read(number, *layer) for number, layer in enumerate(layers))
    for step in aligned(read_many(_started, streams)):
        # The oldest backup is usually by far the largest, so it is merged last.
        merged, *older = reversed(step.values())
        for batch in older:
            merged = batch.overlaid(merged)
        yield merged


def _started(batches: Iterator[PairBatch]) -> Iterator[PairBatch]:
    return chain(iter(list(islice(batches, 1))), batches)


def version_in_chain(
    layers: Sequence[tuple[VersionReader, KeySet]], raw_key: bytes
) -> tuple[int, BackedUpVersion] | None:
    """Look up the newest version of a key in a backup chain.

    Return the index of the backup that has it and the version, or None if no backup has the key.
    This stops at the newest backup with the key, so damage in older ones does not matter. It also
    takes little more than half the CPU time of `merge_chain` for one key.
    """
    keys = KeyRange(raw_key, raw_key + b"\0")
    for number in range(len(layers) - 1, -1, -1):
        each, usable = layers[number]
        if usable.has(keys):
            for version in each.versions(keys.start_key, keys.end_key, ahead=False):
                return number, version
    return None


def evenly[Item](items: Sequence[Item], count: int) -> list[Item]:
    """Return up to `count` evenly spaced items, with the first and the last one."""
    count = min(count, len(items))
    return [items[each * (len(items) - 1) // max(1, count - 1)] for each in range(count)]


def _file_start_key(file: BackupFile) -> bytes:
    return file.start_key


def _find(entries: _Pairs, wanted_key: bytes, file_name: str) -> bytes:
    for key, value in entries:
        if key >= wanted_key:
            if key == wanted_key:
                return value
            break
    raise CorruptionError(
        f"{file_name}: the value of {private_key(wanted_key)} is missing from the default CF "
        "file, so the backup is corrupt"
    )
