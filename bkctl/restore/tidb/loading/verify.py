"""Compares the loaded tables with the backup, without the code that plans or rewrites them.

Partitions, indexes and columns are matched by name. Both sides are reduced to a SHA-256 of the keys
after their prefix, and of the rows' decoded columns. A row that was already corrupt in the source
is compared as bytes. Index values can contain IDs, so they are compared only if those are
unchanged; otherwise ADMIN CHECK TABLE compares them with the rows.

A range is compared in the job that loads it, if that reads exactly the same files and keys. The job
hashes the pairs before and after they are rewritten, and TiKV's checksum must be that of the
rewritten ones. Any other range, and one that seems to differ, is downloaded again and read back.
`file_audit` checks the reader of the backup.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left, bisect_right
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from itertools import islice, pairwise

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from bkctl.clients.checksum import Checksums, Sums
from bkctl.clients.kv.reading import pages_at, pairs_of
from bkctl.clients.pacing import Pacing
from bkctl.clients.tikv import StoreClient
from bkctl.codec.strings import ByteStrings, Mask
from bkctl.errors import ClusterError
from bkctl.keys import KeyRange, KeySet
from bkctl.maintain.fetch.progress import Advance, RangeCounter
from bkctl.process import heartbeat
from bkctl.process.phases import phase
from bkctl.repository.catalog.loaded_chain import LoadedChain
from bkctl.repository.read.chain_excerpt import ChainExcerpt, Excerpts
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.restore.cluster.jobs.host_worker import HostContext
from bkctl.restore.cluster.jobs.workers import Workers, in_jobs
from bkctl.restore.cluster.verify import VERIFYING, sums_of
from bkctl.restore.plan import RestoreRequest
from bkctl.restore.tidb.loading.file_audit import (
    FileCheck,
    Reading,
    audited,
    check_files,
    unproven_files,
)
from bkctl.tidb.rewrite.rename_rules import TableName
from bkctl.tidb.row.cells import DamagedRowError
from bkctl.tidb.schema.meta_reader import TableInfo
from bkctl.tidb.schema.repair_statements import stored_indexes
from bkctl.tidb.schema.table_info import Table
from bkctl.tidb.tablecodec import TablePart, part_of
from bkctl.tidb.values.encode_default import with_read_time
from bkctl.tidb.values.supported_features import read_known_model
from bkctl.tidb.values.table_decoder import TableRows
from bkctl.user_data import private

_SAMPLED_PAIRS = 64

_Column = tuple[int | str, ByteStrings, Mask | bool]
"""The name of a hash, the strings to add to it, and which of them are NULL."""


class Digest(Struct, frozen=True):
    """The number of pairs in a range, and a hash that does not depend on IDs or batch sizes."""

    pairs: int
    sha256: bytes


class Outcome(Struct, frozen=True):
    """The number of pairs in a loaded range, how they differ from the backup, and what was read."""

    pairs: int
    problem: str
    reading: Reading


class Shape(Struct, frozen=True):
    """How to hash the pairs of a `part`: rows by the definition `table`, and entries as bytes."""

    part: TablePart
    table: Table | None = None
    with_values: bool = True

    def hashing(self, batches: Iterable[PairBatch], found: list[Digest]) -> Iterator[PairBatch]:
        """Yield `batches`, and append their digest to `found` after the last one."""
        pairs, hashes = 0, defaultdict[object, "hashlib._Hash"](hashlib.sha256)
        for batch in batches:
            heartbeat.beat()
            pairs += len(batch)
            for name, strings, is_null in self._columns(batch):
                lengths = np.where(is_null, -1, strings.lengths).astype(np.int64)
                hashes[name, 0].update(lengths.tobytes())
                hashes[name, 1].update(strings.side_by_side().tobytes())
            yield batch
        named = sorted(f"{name!a}{each.hexdigest()}" for name, each in hashes.items())
        found.append(Digest(pairs, hashlib.sha256("".join(named).encode()).digest()))

    def digest(self, batches: Iterable[PairBatch]) -> Digest:
        """Return the digest of all `batches`."""
        found: list[Digest] = []
        deque(self.hashing(batches, found), maxlen=0)
        return found[0]

    def _columns(self, batch: PairBatch) -> Iterator[_Column]:
        suffixes = batch.keys.trimmed(len(self.part.prefix), 0)
        yield 0, suffixes, False
        if self.table is None:
            if self.with_values:
                yield 1, batch.values, False
        else:
            yield from _cells(self.table, suffixes, batch.values)


def _cells(table: Table, handles: ByteStrings, values: ByteStrings) -> Iterator[_Column]:
    """Yield the columns of some rows, and the stored bytes of each row that cannot be decoded."""
    stored = [each for each in table.columns if not (each.is_virtual or each.hidden)]
    try:
        rows = TableRows(table, handles, values)
        columns = [(each.name.folded, rows.cells(each)) for each in stored]
    except DamagedRowError:
        if (count := len(values)) == 1:
            yield from ((1, handles, False), (1, values, False))
            return
        for half in ((0, count // 2), (count // 2, count)):
            yield from _cells(table, handles.slice(*half), values.slice(*half))
    else:
        yield from ((name, cells.values, cells.is_null) for name, cells in columns)


class _Part(Struct, frozen=True):
    """The rows or one index of a table or partition, in the backup and in the cluster."""

    table: TableName
    label: str
    old: Shape
    new: Shape


class Comparison(Struct, frozen=True):
    """Compares one key range of the backup with the cluster."""

    part: _Part
    source: ChainExcerpt

    @property
    def bounds(self) -> tuple[bytes, bytes]:
        """The range's keys in the cluster."""
        old, new, keys = self.part.old.part, self.part.new.part, self.source.keys
        start, end = (new.prefix + key[len(old.prefix) :] for key in (keys.start_key, keys.end_key))
        return start, new.end if keys.end_key == old.end else end

    def around(
        self,
        host: HostContext,
        rewrite: Callable[[Iterable[PairBatch]], Iterable[PairBatch]],
        write: Callable[[Iterable[PairBatch]], None],
    ) -> Outcome:
        """Pass the range through the loader's two steps, and compare the result with the backup."""
        old, new = self.part.old, self.part.new
        if _stores_alike(old.table, new.table):
            old, new = replace(old, table=None), replace(new, table=None)
        reading, digests, written = Reading(), list[Digest](), Sums()
        sample: list[tuple[bytes, bytes]] = []

        def summed(batches: Iterable[PairBatch]) -> Iterator[PairBatch]:
            nonlocal written
            for batch in batches:
                if not written.kvs:
                    some = batch.slice(0, _SAMPLED_PAIRS)
                    sample.extend(zip(some.keys.tolist(), some.values.tolist(), strict=True))
                written += sums_of([batch])
                yield batch

        before = old.hashing(audited(self.source, host.storage, reading), digests)
        write(summed(new.hashing(rewrite(before), digests)))
        is_equal = len(digests) == 2 and digests[0] == digests[1] and reading.is_merged
        if is_equal and self._cluster_has(host, written, sample):
            return Outcome(written.kvs, "", reading)
        return self.read_back(host)

    def _cluster_has(
        self, host: HostContext, sums: Sums, sample: list[tuple[bytes, bytes]]
    ) -> bool:
        """Return whether the range has these `sums`, and starts with the `sample`.

        An error in every pair can cancel in a checksum, but it shows in the sample.
        """
        pd, keys = host.loader.stores.pd, KeySet.of([KeyRange(*self.bounds)])
        stores, ts = StoreClient(pd, is_background=True), pd.tso()
        pairs = pairs_of(pages_at(stores, ts, *self.bounds))
        if [*islice(pairs, len(sample))] != sample:
            return False
        if sums.kvs == len(sample):
            return next(pairs, None) is None
        try:
            return Checksums(stores, ts, Pacing(), check=heartbeat.beat).of(keys) == sums
        except ClusterError:  # The range is read back instead.
            return False

    def read_back(self, host: HostContext) -> Outcome:
        """Read the range from the backup and from the cluster, and compare the two."""
        part, pd, reading = self.part, host.loader.stores.pd, Reading()
        expected = part.old.digest(audited(self.source, host.storage, reading))
        pages = pages_at(StoreClient(pd, is_background=True), pd.tso(), *self.bounds)
        found, problem = part.new.digest(PairBatch.of_columns(*page) for page in pages), ""
        if not reading.is_merged:
            problem = f"the {part.label} are not the newest versions in the backup's files"
        elif found != expected:
            how = f"{found.pairs:,} instead of {expected.pairs:,}"
            how = "other values" if found.pairs == expected.pairs else how
            problem = f"the {part.label} differ from the backup: a key range has {how}"
        return Outcome(found.pairs, problem, reading)


def _stores_alike(old: Table | None, new: Table | None) -> bool:
    """Return whether the rows of two tables need not be decoded, because equal bytes are enough."""
    if old is None or new is None or old.max_col_id > len(old.cols or ()):
        return False
    ours, theirs = (
        [(e.name.folded, e.id, e.is_virtual) for e in one.columns] for one in (old, new)
    )
    columns = *old.columns, *new.columns
    has_defaults = any((e.origin_default, e.origin_default_bit) != (None, None) for e in columns)
    return ours == theirs and old.pk_is_handle == new.pk_is_handle and not has_defaults


def _is_exact_copy(old: Table, new: Table) -> bool:
    """Return whether all bytes of two tables are compared, and mean the same in both.

    A global index has partition IDs. An expression's value depends on the server and its time zone.
    """
    ours, theirs = (
        {
            e.name.folded: (e.is_unique, [(one.offset, one.length) for one in e.columns])
            for e in stored_indexes(table)
        }
        for table in (old, new)
    )
    return (
        _stores_alike(old, new)
        and ours == theirs
        and not any(each.is_global or each.condition for each in (*old.indexes, *new.indexes))
        and not any(each.is_virtual or each.hidden for each in old.columns)
    )


def _read_back(host: HostContext, comparisons: Sequence[Comparison]) -> list[Outcome]:
    return [each.read_back(host) for each in comparisons]


class TableVerifier:
    """Compares new tables with a chain. `problems` says how they differ, by their final names.

    `tables` are all that it compares. The `exact_copies` among them must have the backup's bytes.
    """

    def __init__(self, what: RestoreRequest, chain: LoadedChain) -> None:
        self._excerpts = Excerpts(chain, what.backup.cipher)
        self._chain, self._cipher = chain, what.backup.cipher
        self._end_ts = chain.backups[-1].meta.end_version
        self._partitions = what.tables.partitions if what.tables else ()
        self._parts: dict[TablePart, _Part] = {}
        self._compared, self._read = set[KeyRange](), Reading()
        self.problems: dict[TableName, str] = {}
        self.tables, self.exact_copies = set[TableName](), set[TableName]()
        self.pairs = 0

    def add(self, name: TableName, info: TableInfo, new: Table, rebuilt: Collection[int]) -> None:
        """Expect the backup's table `info` in `new`, except for the indexes that TiDB builds."""
        old = with_read_time(read_known_model(info.document), self._end_ts)
        models = replace(old, partition=None), replace(new, partition=None)
        self.tables.add(name)
        if not rebuilt and _is_exact_copy(old, new):
            self.exact_copies.add(name)
        new_ids = {each.name.folded: each.id for each in new.partitions}
        whole = [("", old.id, new.id)]
        places = [
            (f" of partition {private(each.name.text)}", each.id, new_ids.get(each.name.folded, 0))
            for each in old.partitions
            if not self._partitions or each.name.folded in self._partitions
        ] or whole
        for where, old_id, new_id in places:
            shapes = Shape(TablePart(old_id), models[0]), Shape(TablePart(new_id), models[1])
            self._parts[shapes[0].part] = _Part(name, f"rows{where}", *shapes)
        old_ids, ids = ([(e.name.folded, e.id) for e in one.columns] for one in models)
        indexes = {each.name.folded: each.id for each in new.indexes}
        for index in stored_indexes(old):
            if index.id in rebuilt or index.name.folded not in indexes:
                continue  # A missing index is among the table's notes.
            is_same = old_ids == ids and not index.is_global
            for where, old_id, new_id in whole if index.is_global else places:
                parts = TablePart(old_id, index.id), TablePart(new_id, indexes[index.name.folded])
                label = f"entries of index {private(ascii(index.name.text))}{where}"
                self._parts[parts[0]] = _Part(
                    name, label, *(Shape(e, None, is_same) for e in parts)
                )

    def comparison_of(self, source: ChainExcerpt) -> Comparison | None:
        """Return the comparison for the job that loads `source`, or None if that is of no use."""
        own = part_of(source.keys.start_key)
        part = self._parts.get(own) if own else None
        is_usable = part and source == self._excerpts.of(source.keys)
        return Comparison(part, source) if part and is_usable else None

    def note(self, comparison: Comparison, outcome: Outcome) -> None:
        """Take in the outcome of a range, which `run` then need not compare."""
        self._compared.add(comparison.source.keys)
        self._read.add(outcome.reading)
        self.pairs += outcome.pairs
        if outcome.problem:
            self.problems.setdefault(comparison.part.table, outcome.problem)

    def run(self, workers: Workers, borders: Sequence[bytes], advance: Advance) -> None:
        """Compare the remaining ranges between the sorted keys `borders` of the backup."""
        ranges = []
        for own, part in self._parts.items():
            cuts = borders[bisect_right(borders, own.prefix) : bisect_left(borders, own.end)]
            spans = (KeyRange(*each) for each in pairwise((own.prefix, *cuts, own.end)))
            ranges += [(part, keys) for keys in spans if keys not in self._compared]

        def sizes(each: tuple[_Part, KeyRange]) -> Mapping[tuple[str, str], int]:
            return self._excerpts.of(each[1]).file_sizes

        if ranges:
            counter = RangeCounter("verifying", map(sizes, ranges), advance)
            groups = (
                [Comparison(part, self._excerpts.of(keys)) for part, keys in some]
                for some in in_jobs(ranges, lambda each: sum(sizes(each).values()))
            )
            jobs = ((some[0].bounds[0], some) for some in groups)
            with phase(VERIFYING), closing(workers.run(_read_back, jobs)) as results:
                for comparisons, outcomes in results:
                    for each, outcome in zip(comparisons, outcomes, strict=True):
                        counter.add(each.source.file_sizes)
                        self.note(each, outcome)
        self._check_files(workers, self._read)

    def _check_files(self, workers: Workers, read: Reading) -> None:
        parts = sorted(self._parts, key=lambda each: each.prefix)
        starts = [each.prefix for each in parts]

        def parts_of(check: FileCheck) -> Iterator[_Part]:
            for keys in check.layer.usable.ranges:
                first, end = bisect_right(starts, keys.start_key), bisect_left(starts, keys.end_key)
                yield from (self._parts[each] for each in parts[first - 1 : end])

        keys = KeySet.of(KeyRange(each.prefix, each.end) for each in parts)
        checks = [*unproven_files(self._chain, keys, read, self._cipher)]
        groups = in_jobs(checks, lambda each: sum(file.size for file in each.layer.files))
        jobs = ((next(parts_of(some[0])).new.part.prefix, some) for some in groups)
        with phase(VERIFYING), closing(workers.run(check_files, jobs)) as results:
            for some, problems in results:
                for check, problem in zip(some, problems, strict=True):
                    for part in parts_of(check) if problem else ():
                        self.problems.setdefault(part.table, problem)
