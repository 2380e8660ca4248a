"""Ingests SST files into a cluster, splitting each file at the current Region boundaries."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from msgspec import Struct

from bkctl.maintain.check.file import WRITE
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, TS_SIZE
from bkctl.restore.cluster.mvcc_sst_writer import RecordFile, TikvProperties
from bkctl.restore.cluster.preflight import Layout
from bkctl.sst.format.file_reader import FileReader
from bkctl.sst.read.reader import SstReader
from bkctl.sst.read.record_batches import record_columns
from bkctl.sst.write.add_properties import FileTail, is_extensible, tail_with_properties
from bkctl.sst.write.range_filter import write_key_range
from bkctl.storage.limit import RateLimit, TokenBucket
from bkctl.tikv.importing import Guard, Importer, SstPart, unguarded
from bkctl.tikv.refusals import RegionRefusedError
from bkctl.tikv.tikv import StoreClient


class Loader(Struct, frozen=True):
    """Ingests SST files into a running TiKV cluster.

    Threads may share a loader if each loads different files.

    - `has_plain_keys`: the keys have no timestamp suffix (RawKV before API V2).
    - `seconds`: how long to retry if a Region rejects its data.
    """

    stores: StoreClient
    importer: Importer
    has_plain_keys: bool
    seconds: float

    def load(self, path: Path, name: str, family: str, *, has_properties: bool = False) -> None:
        """Ingest all records of an SST file; raise ClusterError if a Region keeps rejecting them.

        Records ingested before the error stay in the cluster. A file that spans several Regions is
        split into temporary files in the same directory as `path`. TiKV's table properties are
        added to the upload, unless the file `has_properties`.
        """
        with FileReader(path) as reader:
            sst = SstReader(reader, name)
            last = _last_key(sst)
            key = first_key = _first_key(sst, None)
            unsplit: SstPart | None = None
            deadline = self.stores.pd.deadline(self.seconds)
            while key is not None and last is not None:
                region = self.stores.region_at(self._region_key(key))
                end = DATA_PREFIX + region.end_key if region.end_key else DATA_END
                try:
                    if key == first_key and last < end and is_extensible(sst):
                        if unsplit is None and has_properties:
                            ends = self._region_key(key), self._region_key(last)
                            unsplit = SstPart(path, FileTail(reader.size, b""), family, *ends)
                        unsplit = unsplit or self._part(path, sst, family)
                        self.importer.put(region, unsplit, deadline)
                        return
                    part = path.with_name(f"{path.name}.cut")
                    with _cut(reader, name, part, key, end) as cut:
                        self.importer.put(region, self._part(part, cut, family), deadline)
                except RegionRefusedError as e:
                    deadline.wait(e.cause, f"{name}: {e}", e.at_least)
                    continue
                if last < end:
                    return
                key = _first_key(sst, end)
                deadline = self.stores.pd.deadline(self.seconds)

    def load_all(self, files: Iterable[RecordFile]) -> None:
        """Ingest local SST files into the cluster in order, and delete each one afterwards."""
        for file in files:
            self.load(file.path, file.path.name, file.family, has_properties=True)
            file.path.unlink()

    def _part(self, path: Path, sst: SstReader, family: str) -> SstPart:
        """Return the upload to send to TiKV for an SST file whose keys are all in one Region.

        The upload is the file plus the RocksDB table properties that TiKV needs to estimate the
        Region's size.
        """
        properties = TikvProperties(has_versions=family == WRITE and not self.has_plain_keys)
        first = last = b""
        for keys, values in record_columns(sst):
            first, last = first or keys[0], keys[len(keys) - 1]
            properties.add(keys, values)
        ends = self._region_key(first), self._region_key(last)
        return SstPart(path, tail_with_properties(sst, properties.finish()), family, *ends)

    def _region_key(self, data_key: bytes) -> bytes:
        """Return a data key without its `z` prefix and timestamp, as used in Region boundaries."""
        return data_key[1:] if self.has_plain_keys else data_key[1:-TS_SIZE]


def loader_for(
    stores: StoreClient,
    layout: Layout,
    folder: Path,
    rate: int | None,
    seconds: float,
    guard: Guard = unguarded,
) -> Loader:
    """Return a `Loader` that uploads up to `rate` bytes per second, and retries for `seconds`.

    All loaders with the same `folder` share the rate. It must exist for as long as they are used.
    """
    take = None
    if rate:
        bucket = TokenBucket(RateLimit(rate, folder / "rate"))
        take = partial(bucket.take, is_cancelled=lambda: stores.pd.is_ending)
    importer = Importer(stores, layout.api_version, take, guard)
    return Loader(stores, importer, layout.has_plain_keys, seconds)


@contextmanager
def _cut(
    reader: FileReader, name: str, path: Path, lower: bytes, upper: bytes
) -> Iterator[SstReader]:
    """Write the records in `[lower, upper)` to a temporary SST file, and yield a reader for it."""
    write_key_range(reader, name, path, lower, upper)
    try:
        with FileReader(path) as part:
            yield SstReader(part, name)
    finally:
        path.unlink(missing_ok=True)


def _first_key(sst: SstReader, start: bytes | None) -> bytes | None:
    """Return the first key of the SST file at or after `start`, or None if there is none."""
    return next((key for key, _ in sst.entries(start)), None)


def _last_key(sst: SstReader) -> bytes | None:
    last = None
    for last in sst.blocks():  # noqa: B007 - only the last one counts
        pass
    return sst.read_entries(last)[0][-1] if last is not None else None
