"""Ingests SST files into a cluster, splitting each file at the current Region boundaries."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.clients.ingest.importing import Guard, Importer, SstPart
from bkctl.clients.kv.one_phase import OnePhaseWriter
from bkctl.clients.refusals import RegionRefusedError
from bkctl.clients.tikv import StoreClient
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, TS_SIZE
from bkctl.process import heartbeat
from bkctl.repository.read.pair_batches import BackedUpVersion, PairBatch
from bkctl.restore.cluster.checks.preflight import Layout
from bkctl.restore.cluster.mvcc_sst_writer import RecordFile, TikvProperties, write_records
from bkctl.sst.format.file_reader import SstSource
from bkctl.sst.read.reader import SstReader
from bkctl.sst.write.add_properties import FileTail, is_extensible, tail_with_properties
from bkctl.sst.write.range_filter import write_key_range
from bkctl.storage.limit import RateLimit, TokenBucket
from bkctl.storage.scratch import append_iv, open_scratch, scratch_cipher
from bkctl.storage.spec import StorageSpec
from bkctl.verify.files.file import WRITE

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


class _Source:
    """An open SST file. `next_key` is its first key that is not ingested yet, or empty."""

    def __init__(self, file: RecordFile, reader: SstSource, name: str) -> None:
        self.file, self.reader, self.name = file, reader, name
        self.sst = SstReader(reader, name)
        self.next_key = self.first_key = _first_key(self.sst, None)
        self.last_key = _last_key(self.sst)


class Loader(Struct, frozen=True):
    """Ingests SST files into a running TiKV cluster.

    Threads may share a loader if each loads different files.

    - `has_plain_keys`: the keys have no timestamp suffix (RawKV before API V2).
    - `seconds`: how long to retry if a Region rejects its data.
    - `cipher`: the key for the restore's temporary files, if they must be encrypted.
    """

    stores: StoreClient
    importer: Importer
    has_plain_keys: bool
    seconds: float
    cipher: Cipher | None = None

    @property
    def writer(self) -> OnePhaseWriter:
        """Writes transactions instead, under the same rate limit, guard and deadline."""
        return OnePhaseWriter(self.stores, self.seconds, self.importer.take, self.importer.guard)

    def load_pairs(self, pairs: Iterable[tuple[bytes, bytes]], ts: int, folder: Path) -> None:
        """Ingest a few raw keys and their values as a commit at `ts`, through files in `folder`."""
        if versions := [BackedUpVersion(*each) for each in sorted(pairs)]:
            for files in write_records([PairBatch.of(versions)], ts, folder, cipher=self.cipher):
                self.load_all(files)

    def load_all(self, files: Sequence[RecordFile], backup_name: str = "") -> None:
        """Ingest the files of one key range together, Region by Region, and delete them.

        `backup_name` names them in messages. A file that spans several Regions is split into
        temporary files in its directory. Raise ClusterError if a Region keeps rejecting its
        records; those ingested before then stay.
        """
        name = backup_name or files[-1].path.name
        with ExitStack() as stack:
            readers = [stack.enter_context(file.open()) for file in files]
            sources = [
                _Source(file, reader, name) for file, reader in zip(files, readers, strict=True)
            ]
            deadline = self.stores.pd.deadline(self.seconds)
            while sources := [each for each in sources if each.next_key]:
                region = self.stores.region_at(self._region_key(min(e.next_key for e in sources)))
                end = DATA_PREFIX + region.end_key if region.end_key else DATA_END
                inside = [each for each in sources if each.next_key < end]
                try:
                    with ExitStack() as cuts:
                        parts = [self._next_part(each, end, cuts) for each in inside]
                        self.importer.put(region, parts, deadline)
                except RegionRefusedError as e:
                    deadline.wait(e.cause, f"{name}: {e}", e.at_least)
                    continue
                for each in inside:
                    each.next_key = b"" if each.last_key < end else _first_key(each.sst, end)
                deadline = self.stores.pd.deadline(self.seconds)
        for file in files:
            file.path.unlink()

    def _next_part(self, source: _Source, end: bytes, cuts: ExitStack) -> SstPart:
        """Return an upload with an SST file's records that are not ingested yet, up to key `end`.

        If the records must be copied to a temporary file, closing `cuts` deletes that file.
        """
        path, family, key = source.file.path, source.file.family, source.next_key
        sst, last_key, properties = source.sst, source.last_key, source.file.properties
        reader, cipher = source.reader, source.file.cipher
        if key != source.first_key or last_key >= end or not is_extensible(sst):
            path, found = path.with_name(f"{path.name}.cut"), self.properties_for(family)
            cuts.callback(path.unlink, missing_ok=True)
            done = write_key_range(
                reader,
                source.name,
                path,
                key,
                end,
                heartbeat.beat,
                on_records=found.add,
                cipher=cipher,
            )
            assert done is not None
            append_iv(path, done.cipher_iv)
            reader = cuts.enter_context(open_scratch(path, cipher))
            sst = SstReader(reader, source.name)
            last_key, properties = _last_key(sst), found.finish()
        ending = FileTail(source.reader.size, b"")
        if properties is not None:
            ending = tail_with_properties(sst, properties)
        return SstPart(reader, ending, family, self._region_key(key), self._region_key(last_key))

    def properties_for(self, family: str) -> TikvProperties:
        """Return a collector of the table properties that TiKV needs in a column family."""
        return TikvProperties(has_versions=family == WRITE and not self.has_plain_keys)

    def _region_key(self, data_key: bytes) -> bytes:
        """Return a data key without its `z` prefix and timestamp, as used in Region boundaries."""
        return data_key[1:] if self.has_plain_keys else data_key[1:-TS_SIZE]


def loader_for(
    stores: StoreClient,
    layout: Layout,
    take: Callable[[int], None] | None,
    seconds: float,
    guard: Guard,
    source: StorageSpec,
) -> Loader:
    """Return a `Loader` whose uploads `take` throttles, and that retries for `seconds`.

    `source` is the storage that is restored from.
    """
    importer = Importer(stores, layout.api_version, take, guard)
    return Loader(stores, importer, layout.has_plain_keys, seconds, scratch_cipher(source.has_key))


def throttle(stores: StoreClient, folder: Path, rate: int | None) -> Callable[[int], None] | None:
    """Return a function that waits until some bytes may be sent, or None if there is no `rate`.

    All callers with the same `folder` share the rate. It must exist for as long as they send.
    """
    if not rate:
        return None
    bucket = TokenBucket(RateLimit(rate, folder / "rate"))
    return partial(bucket.take, is_cancelled=lambda: stores.pd.is_ending)


def _first_key(sst: SstReader, start: bytes | None) -> bytes:
    """Return the first key of the SST file at or after `start`, or b"" if there is none."""
    return next((key for key, _ in sst.entries(start)), b"")


def _last_key(sst: SstReader) -> bytes:
    last = None
    for last in sst.blocks():  # noqa: B007 - only the last one counts
        pass
    return sst.read_entries(last)[0][-1] if last is not None else b""
