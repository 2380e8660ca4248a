"""Checks what the reader of a backup chain returns against backupmeta.

    each range   its pairs must be the newest of the versions that were read from the files
    each file    its SHA-256, and the totals of those versions over all ranges, must be as recorded

The files are selected here from backupmeta, so one that the reader skips has no totals. A file that
also has other keys, or that several ranges share, is read once more as a whole.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from itertools import accumulate
from operator import or_

import numpy as np
from msgspec import Struct, field
from msgspec.structs import astuple, replace

from bkctl.clients.checksum import Sums
from bkctl.codec.encryption.cipher import Cipher
from bkctl.codec.sorted_strings import search, unequal
from bkctl.codec.strings import ByteStrings, Mask
from bkctl.errors import CorruptionError
from bkctl.keys import KeyRange, KeySet
from bkctl.process import bugs
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.hashing_reader import HashingReader
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.entries.file_stats import file_column_family
from bkctl.repository.catalog.loaded_chain import LoadedChain
from bkctl.repository.read.backup_reader import BackupSnapshot, Encoding, VersionReader, merge_chain
from bkctl.repository.read.chain_excerpt import ChainExcerpt, ExcerptLayer, reporting_damage
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.repository.read.repaired_chain import RepairedChain, RepairedDir
from bkctl.restore.cluster.jobs.host_worker import HostContext
from bkctl.restore.cluster.verify import sums_of
from bkctl.storage.base import NotFoundError, RandomReader, Storage

_BATCH_BYTES = 1 << 20
# A hash is completed if at most this much, or a quarter of the file, has not been read anyway.
_SMALL_REST = 64 << 10


class Reading(Struct):
    """What was read from the files of a chain.

    - `sums`: the totals, by the backup's position in the chain and the files' start key.
    - `hashes`: the SHA-256 of the files that were read as a whole, by that position and name.
    - `is_merged`: whether the pairs were the newest of those versions.
    """

    sums: dict[tuple[int, bytes], Sums] = field(default_factory=dict)
    hashes: dict[tuple[int, str], bytes] = field(default_factory=dict)
    is_merged: bool = True

    def add(self, other: Reading) -> None:
        """Include the totals and hashes of other keys."""
        self.hashes |= other.hashes
        for place, sums in other.sums.items():
            self.sums[place] = self.sums.get(place, Sums()) + sums


def audited(source: ChainExcerpt, storage: Storage, reading: Reading) -> Iterator[PairBatch]:
    """Yield the batches of `source`, and record in `reading` where they came from."""
    layers = [_WatchedLayer.of(each, reading) for each in source.layers]
    oldest_first = sorted(layers, key=lambda each: each.number)

    def read_before(end: bytes) -> list[list[PairBatch]]:
        return [[*each.take_before(end)] for each in oldest_first]

    readers = [(each.open(storage, source.cipher), each.usable) for each in layers]
    with reporting_damage():
        # Batches of deletes count too, or the versions of purged rows would pile up.
        for merged in merge_chain(readers, source.keys.start_key, source.keys.end_key):
            batch = merged.without(merged.is_deleted)
            reading.is_merged &= _is_newest(
                batch, read_before(merged.keys[len(merged) - 1] + b"\0")
            )
            if len(batch):
                yield batch
    reading.is_merged &= _is_newest(PairBatch.of([]), read_before(source.keys.end_key))


def _is_newest(merged: PairBatch, layers: Sequence[Sequence[PairBatch]]) -> bool:
    """Return whether `merged` has exactly the newest pairs of the `layers`, oldest first.

    The oldest backup is by far the largest, so only the later ones are compared pair by pair.
    """
    oldest, newer = layers[0] if layers else (), dict[bytes, bytes | None]()
    for batch in (batch for layer in layers[1:] for batch in layer):
        newer.update(zip(batch.keys.tolist(), batch.values.tolist(), strict=True))
        newer.update(dict.fromkeys(batch.keys.take(batch.is_deleted).tolist()))
    sought = ByteStrings.of(sorted(newer))

    def is_replaced(batch: PairBatch) -> Mask:
        mask = np.zeros(len(batch), np.bool_)
        if newer and len(batch):
            at, is_found = search(batch.keys, sought)
            mask[at[is_found]] = True
        return mask

    changed, first = merged.take(is_changed := is_replaced(merged)), 0
    kept = merged.without(is_changed)
    for batch in oldest:
        wanted = batch.without(batch.is_deleted | is_replaced(batch))
        if first + len(wanted) > len(kept):
            return False
        found, first = kept.slice(first, first + len(wanted)), first + len(wanted)
        columns = (found.keys, wanted.keys), (found.values, wanted.values)
        if len(wanted) and any(unequal(*each).any() for each in columns):
            return False
    pairs = [*zip(changed.keys.tolist(), changed.values.tolist(), strict=True)]
    return first == len(kept) and pairs == sorted(e for e in newer.items() if e[1] is not None)


class _WatchedLayer(ExcerptLayer, frozen=True):
    """A backup whose reader reports to `reading`, and keeps its versions in `pending`."""

    reading: Reading = field(default_factory=Reading)
    pending: deque[PairBatch] = field(default_factory=deque)

    @classmethod
    def of(cls, layer: ExcerptLayer, reading: Reading) -> _WatchedLayer:
        return replace(cls(*astuple(layer)), reading=reading)

    def open(
        self, storage: Storage, cipher: Cipher | None, *, reads_all: bool = False
    ) -> VersionReader:
        return _WatchedSnapshot(self, _HashingDir(self.directory(storage), self), cipher)

    def take_before(self, end: bytes) -> Iterator[PairBatch]:
        while self.pending and (count := bisect_left(self.pending[0].keys, end)):
            batch = self.pending.popleft()
            if count < len(batch):
                self.pending.appendleft(batch.slice(count, len(batch)))
            yield batch.slice(0, count)


class _WatchedSnapshot(BackupSnapshot):
    def __init__(self, layer: _WatchedLayer, folder: BackupDir, cipher: Cipher | None) -> None:
        super().__init__(folder, layer.files, cipher, reads_all=True)
        self._layer, self._starts = layer, sorted(each.start_key for each in layer.files)

    def batches(self, start: bytes, end: bytes, plain_bytes: int) -> Iterator[PairBatch]:
        for batch in super().batches(start, end, plain_bytes):
            place = self._layer.number, self._starts[bisect_right(self._starts, batch.keys[0]) - 1]
            self._layer.reading.add(Reading({place: sums_of([batch])}))
            self._layer.pending.append(batch)
            yield batch


class _HashingDir(RepairedDir):
    def __init__(self, original: BackupDir, layer: _WatchedLayer) -> None:
        super().__init__(original, {})
        self._layer = layer

    def open_file(self, file_name: str, end: int = 0, size: int = 0) -> RandomReader:
        return _HashedFile(super().open_file(file_name, end, size), file_name, self._layer)


class _HashedFile(HashingReader):
    def __init__(self, reader: RandomReader, name: str, layer: _WatchedLayer) -> None:
        super().__init__(reader)
        self._hashes, self._place = layer.reading.hashes, (layer.number, name)

    def expect(self, start: int, stop: int) -> None:
        self._reader.expect(start, stop)

    def __exit__(self, *error: object) -> None:
        with self._reader:
            if error[0] is None and self.size - self._hashed <= max(_SMALL_REST, self.size // 4):
                self._hashes[self._place] = self.digest()


class FileCheck(Struct, frozen=True):
    """A job that reads the files of one key range of a backup as a whole.

    `read` has the totals of what the restore has read of them, which is `layer.usable`.
    """

    layer: ExcerptLayer
    read: Sums
    cipher: Cipher | None

    def run(self, storage: Storage) -> str:
        """Return how the files, or what was read of them, differ from backupmeta, or ""."""
        layer, inside = _WatchedLayer.of(self.layer, Reading()), Sums()
        keys, name = layer.files[0].keys, f"{layer.name}/{layer.files[-1].name}"
        try:
            reader = layer.open(storage, self.cipher)
            for batch in reader.batches(keys.start_key, keys.end_key, _BATCH_BYTES):
                layer.pending.clear()
                inside += sums_of(_within(batch, layer.usable))
            for file in layer.files:
                if (digest := layer.reading.hashes.get((layer.number, file.name))) is None:
                    with layer.directory(storage).open_file(file.name) as stored:
                        digest = HashingReader(stored).digest()
                if digest != file.sha256:
                    return f"{layer.name}/{file.name} does not have the SHA-256 in backupmeta"
        except (CorruptionError, NotFoundError) as e:
            return f"{name} cannot be read as a whole: {e}"
        total = sum(layer.reading.sums.values(), Sums())
        for found, wanted in ((total, _recorded(layer.files)), (self.read, inside)):
            if found != wanted:
                how = f"{found.kvs:,} pairs instead of {wanted.kvs:,}"
                how = "other values" if found.kvs == wanted.kvs else how
                return f"what was read from {name} differs from backupmeta: it has {how}"
        return ""


def check_files(host: HostContext, checks: Sequence[FileCheck]) -> list[str]:
    """Run `checks` in a worker."""
    found = []
    for each in checks:
        with bugs.working_on(f"{each.layer.name}/{each.layer.files[-1].name}"):
            found.append(each.run(host.storage))
    return found


def unproven_files(
    chain: LoadedChain, keys: KeySet, reading: Reading, cipher: Cipher | None
) -> Iterator[FileCheck]:
    """Yield checks of the files with `keys` whose hashes or totals `reading` does not confirm."""
    usable = chain.coverage.usable
    # Unless changes are lost, the keys that are read from a backup are read from all later ones.
    for number, own in enumerate(
        usable if isinstance(chain, RepairedChain) else accumulate(usable, or_)
    ):
        backup, wanted, pairs = chain.backups[number], own & keys, defaultdict(list)
        folder = backup.backup_dir
        for file in backup.meta.files:
            if wanted.meets(file.keys):
                pairs[file.start_key].append(replace(file, cf=file_column_family(file)))
        repaired = folder.replacements if isinstance(folder, RepairedDir) else {}
        about = number, folder.name, not folder.object_name(""), Encoding.of(backup.meta, 0)
        for start, files in pairs.items():
            read = reading.sums.get((number, start), Sums())
            is_hashed = all(reading.hashes.get((number, e.name)) == e.sha256 for e in files)
            if (is_hashed and read == _recorded(files)) or any(e.name in repaired for e in files):
                continue
            layer = ExcerptLayer(*about, tuple(files), wanted.within(files[0].keys), {})
            yield FileCheck(layer, read, cipher)


def _recorded(files: Sequence[BackupFile]) -> Sums:
    return sum((Sums(e.crc64xor, e.total_kvs, e.total_bytes) for e in files), Sums())


def _within(batch: PairBatch, keys: KeySet) -> Iterator[PairBatch]:
    for each in keys.within(KeyRange(batch.keys[0], batch.keys[len(batch) - 1] + b"\0")).ranges:
        first, end = bisect_left(batch.keys, each.start_key), bisect_left(batch.keys, each.end_key)
        if first < end:
            yield batch.slice(first, end)
