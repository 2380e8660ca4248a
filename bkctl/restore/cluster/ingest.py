"""Puts a fetched file into a cluster: cut at the borders of its regions, as they are just then."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec import Struct

from bkctl.maintain.check.file import WRITE
from bkctl.mvcc.entries.sst_properties import SizeNotes, VersionNotes
from bkctl.mvcc.format.keys import DATA_END, DATA_PREFIX, TS_SIZE
from bkctl.restore.cluster.mvcc_sst_writer import RecordFile
from bkctl.sst.format.file_reader import FileReader
from bkctl.sst.read.reader import SstReader
from bkctl.sst.read.record_batches import record_columns
from bkctl.sst.write.add_properties import ending_with, is_extensible
from bkctl.sst.write.range_filter import write_window
from bkctl.tikv.importing import Importer, SstPart
from bkctl.tikv.refusals import RegionRefusedError
from bkctl.tikv.tikv import StoreClient


class Loader(Struct, frozen=True):
    """For many threads, each with files of its own.

    `has_plain_keys` tells that keys end without a timestamp. A region that refuses its part is
    tried again for `seconds`.
    """

    stores: StoreClient
    importer: Importer
    has_plain_keys: bool
    seconds: float

    def load(self, path: Path, name: str, family: str) -> None:
        """Have the cluster hold all records of a file; ClusterError where a region does not.

        What was done until then stays. Parts are made beside `path`, and removed.
        """
        with FileReader(path) as reader:
            sst = SstReader(reader, name)
            last = _last_key(sst)
            key = begun = _first_key(sst, None)
            whole: SstPart | None = None
            deadline = self.stores.pd.deadline(self.seconds)
            while key is not None and last is not None:
                region = self.stores.region_at(self._region_key(key))
                end = DATA_PREFIX + region.end_key if region.end_key else DATA_END
                try:
                    if key == begun and last < end and is_extensible(sst):
                        whole = whole or self._part(path, sst, family)
                        self.importer.put(region, whole, deadline)
                        return
                    part = path.with_suffix(".part")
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
        """Load files one after the other, and remove them."""
        for file in files:
            self.load(file.path, file.path.name, file.family)
            file.path.unlink()

    def _part(self, path: Path, sst: SstReader, family: str) -> SstPart:
        """A file as it is sent: with an end that has TiKV know how large its region is."""
        sizes, versions = SizeNotes(), VersionNotes()
        has_versions = family == WRITE and not self.has_plain_keys
        first = last = b""
        for keys, values in record_columns(sst):
            first, last = first or keys[0], keys[len(keys) - 1]
            sizes.add(keys, values)
            if has_versions:
                versions.add(keys, values)
        noted = sizes.properties() | (versions.properties() if has_versions else {})
        ends = self._region_key(first), self._region_key(last)
        return SstPart(path, ending_with(sst, noted), family, *ends)

    def _region_key(self, data_key: bytes) -> bytes:
        """A record's key as regions have it: without `z`, and without a timestamp."""
        return data_key[1:] if self.has_plain_keys else data_key[1:-TS_SIZE]


@contextmanager
def _cut(
    reader: FileReader, name: str, path: Path, lower: bytes, upper: bytes
) -> Iterator[SstReader]:
    """Within the block there is a file at `path` with the records of `[lower, upper)`."""
    write_window(reader, name, path, lower, upper)
    try:
        with FileReader(path) as part:
            yield SstReader(part, name)
    finally:
        path.unlink(missing_ok=True)


def _first_key(sst: SstReader, start: bytes | None) -> bytes | None:
    """The first key at or after `start`."""
    return next((key for key, _ in sst.entries(start)), None)


def _last_key(sst: SstReader) -> bytes | None:
    last = None
    for last in sst.blocks():  # noqa: B007 - only the last one counts
        pass
    return sst.read_entries(last)[0][-1] if last is not None else None
