"""Compare replicas in one set of store snapshots: by ranges, then by chunks, then by keys.

The keys of tables and indexes that TiDB has dropped are no difference.
Once GC has passed a DROP or TRUNCATE, each store deletes these keys by itself, outside Raft, so the
replicas can differ there. Nothing is deleted that exists at a timestamp after the GC safe point.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

from msgspec import Struct, field, msgpack
from msgspec.structs import replace

from bkctl.errors import BkctlError, CancelledError, CorruptionError, LowSpaceError, ReaderLostError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.regions.plan import BackupRange, make_plan
from bkctl.source.dispatch.coalesce_ranges import as_one, join, members_of
from bkctl.source.dispatch.split_ranges import Sizes
from bkctl.source.model.context import Reading, ReadPlan, RunContext
from bkctl.source.model.key_coverage import Cover
from bkctl.source.model.output import ScanOutput
from bkctl.source.model.replica_check import Difference
from bkctl.source.plan.build_plan import Regions, plan_store_reads
from bkctl.source.plan.tidb_safe_point import latest_pairs
from bkctl.source.replicas.digests import ReplicaSummarizer
from bkctl.source.replicas.messages import Detail, ReplicaSummary
from bkctl.source.replicas.replica_sets import ReplicaSet, with_same_stores
from bkctl.source.replicas.voting import VoteCollector, differing_spans
from bkctl.source.scan.snapshots import build_task, scan_once
from bkctl.store.datadir.store_ident import API_V2
from bkctl.tidb.schema.comparable_keys import comparable_keys
from bkctl.tidb.tablecodec import SCHEMAS, SCHEMAS_END, part_of

if TYPE_CHECKING:
    from pathlib import Path

    from bkctl.raft.open_store import OpenStore

# These limit the command's memory while it searches for the keys that differ.
_RANGES_AT_A_TIME, _SPANS_AT_A_TIME = 64, 8

_KEYSPACE_PREFIX = 4


class DroppedTables:
    """Recognizes keys of dropped tables and indexes; reads the schemas at `ts` on first use.

    The newest version in any store counts, so a replica that has lost a table's definition does not
    hide that table. Unless `covered` has all keys of the schemas, no key counts as dropped.
    """

    def __init__(self, sources: Sequence[OpenStore], ts: int, covered: KeySet) -> None:
        self._sources, self._ts, self._covered = sources, ts, covered
        self._prefix_size = _KEYSPACE_PREFIX if sources[0].ident.api_version == API_V2 else 0
        self._by_keyspace: dict[bytes, KeySet] = {}

    def has(self, raw_key: bytes) -> bool:
        """Return whether a key is a row of a dropped table, or an entry of a dropped index."""
        prefix, part = raw_key[: self._prefix_size], part_of(raw_key[self._prefix_size :])
        if part is None:
            return False
        if prefix not in self._by_keyspace:
            self._by_keyspace[prefix] = self._read(prefix)
        return raw_key not in self._by_keyspace[prefix]

    def has_all(self, keys: KeyRange) -> bool:
        """Return whether a range lies within the rows or one index of a dropped table."""
        start, end = (key[self._prefix_size :] for key in (keys.start_key, keys.end_key))
        is_one_keyspace = keys.end_key.startswith(keys.start_key[: self._prefix_size])
        return is_one_keyspace and part_of(start) == part_of(end) and self.has(keys.start_key)

    def _read(self, prefix: bytes) -> KeySet:
        if not self._covered.has(KeyRange(prefix + SCHEMAS, prefix + SCHEMAS_END)):
            return ALL_KEYS
        try:
            return comparable_keys(partial(latest_pairs, self._sources, ts=self._ts), [prefix])
        except CorruptionError:
            return ALL_KEYS  # Any table may be the unreadable one, so every difference counts.


class RangeComparison(Struct, frozen=True):
    """The result of comparing the replicas of one key range.

    `unequal` are the stores whose data differs, but which are at another Raft index. They may
    merely be ahead or behind, so they do not count as damaged.
    """

    replicas: ReplicaSet
    differences: tuple[Difference, ...] = ()
    unequal: tuple[int, ...] = ()
    has_dropped: bool = False


class _ReplicaAnswers(Struct):
    """The workers' summaries of replica data and corruption errors, by key range and store index.

    `interruption` is the error, if any, that has made the store snapshots unreadable.
    """

    summaries: defaultdict[KeyRange, dict[int, ReplicaSummary]] = field(
        default_factory=lambda: defaultdict(dict)
    )
    corrupt: defaultdict[KeyRange, dict[int, str]] = field(
        default_factory=lambda: defaultdict(dict)
    )
    interruption: BkctlError | None = None


class SnapshotComparison:
    """Compares the replicas in the open stores of `reading`, at its end timestamp.

    Its generators raise LowSpaceError or ReaderLostError after their last result, if the snapshots
    cannot be read any longer.
    """

    def __init__(
        self,
        reading: Reading,
        regions: Regions,
        context: RunContext,
        output: ScanOutput,
        staging: Path,
    ) -> None:
        self._reading, self._context = reading, context
        self._store_ids = [source.ident.store_id for source in reading.stores.sources]
        plan = make_plan(None, b"", b"", regions.region_map, reading.scope.has_plain_keys)
        _, reads = plan_store_reads(replace(plan, ranges=()), reading)
        self._sizes = [Sizes(each.files, each.blobs) for each in reads]
        task = build_task(reading, ReadPlan(plan, reads, Cover((), ())), output, staging)
        self._task = replace(task, decides_locks=False)
        covered = KeySet.of(each.raw_keys for each in plan.ranges if not reading.scope.is_raw)
        if (damage := regions.assignment) is not None:
            covered -= KeySet.of(each.keys for each in (*damage.lost, *damage.uncertain))
        self._dropped = DroppedTables(reading.stores.sources, reading.scope.end_ts, covered)

    def screen(self, sets: Sequence[ReplicaSet]) -> Iterator[tuple[ReplicaSet, bool]]:
        """Compare replicas by digest, and yield (key range, whether all of its replicas agree)."""
        joined: list[tuple[BackupRange, list[ReplicaSet]]] = []
        for run in with_same_stores(sets):
            store_index, members = run[0].store_indexes[0], iter(run)
            ranges = [replace(each.brange, store_index=store_index) for each in run]
            for each in join(
                ranges, self._sizes[store_index], self._context.executor.jobs_in(store_index)
            ):
                joined.append((as_one(each), list(islice(members, len(members_of(each))))))
        answers = self._ask(Detail.RANGE, [(each, own[0].store_indexes) for each, own in joined])
        for brange, own in joined:
            summaries, corrupt = (
                answers.summaries[brange.raw_keys],
                answers.corrupt[brange.raw_keys],
            )
            if len(summaries) + len(corrupt) == len(own[0].store_indexes):
                agrees = not corrupt and len({e.chunks[0] for e in summaries.values()}) == 1
                yield from ((each, agrees) for each in own)
        if answers.interruption is not None:
            raise answers.interruption

    def narrow(self, sets: Sequence[ReplicaSet]) -> Iterator[RangeComparison]:
        """Find the keys in which replicas differ, and yield the result for each key range."""
        for batch in _batches(sets, _RANGES_AT_A_TIME):
            answers = self._ask(
                Detail.CHUNKS, [(each.brange, each.store_indexes) for each in batch]
            )
            for each in batch:
                summaries, corrupt = answers.summaries[each.keys], answers.corrupt[each.keys]
                if len(summaries) + len(corrupt) == len(each.store_indexes):
                    yield self._verdict(each, summaries, corrupt)
            if answers.interruption is not None:
                raise answers.interruption

    def _verdict(
        self, replicas: ReplicaSet, summaries: dict[int, ReplicaSummary], corrupt: dict[int, str]
    ) -> RangeComparison:
        brange, ids = replicas.brange, self._store_ids
        unreadable = [
            Difference(brange.region.id, replicas.keys, 0, (ids[store_index],), (), error=message)
            for store_index, message in sorted(corrupt.items())
        ]
        level = tuple(store_index for store_index in replicas.level if store_index in summaries)
        others = tuple(store_index for store_index in replicas.others if store_index in summaries)
        if not level:
            return RangeComparison(replicas, tuple(unreadable), others)
        chunks = {store_index: each.chunks for store_index, each in summaries.items()}
        tally = VoteCollector(ReplicaSet(brange, level, others), ids, self._dropped.has)
        spans = (
            replace(brange, start_key=start[1:], end_key=end[1:])
            for start, end in differing_spans(chunks, level, brange.data_end_key)
        )
        for batch in _batches(spans, _SPANS_AT_A_TIME):
            kept = [each for each in batch if not self._dropped.has_all(each.raw_keys)]
            tally.has_dropped |= len(kept) < len(batch)
            answers = self._ask(Detail.KEYS, [(each, tuple(summaries)) for each in kept])
            if answers.interruption is not None:
                raise answers.interruption
            for message in (e for own in answers.corrupt.values() for e in own.values()):
                raise CorruptionError(message)
            for each in kept:
                tally.add({n: own.keys for n, own in answers.summaries[each.raw_keys].items()})
        unequal = (
            store_index
            for store_index in others
            if all(chunks[store_index] != chunks[n] for n in level)
        )
        differences = (*unreadable, *tally.differences())
        return RangeComparison(replicas, differences, tuple(unequal), tally.has_dropped)

    def _ask(
        self, detail: Detail, wanted: Iterable[tuple[BackupRange, Sequence[int]]]
    ) -> _ReplicaAnswers:
        """Have the workers compute digests or key lists of replicas, and return the results.

        `wanted` has pairs of a key range and the indexes of the stores in which to read it.
        """
        ranges = [
            replace(brange, store_index=store_index)
            for brange, store_indexes in wanted
            for store_index in store_indexes
        ]
        answers = _ReplicaAnswers()
        if not ranges:
            return answers
        ranges.sort(key=lambda each: (each.store_index, each.start_key))
        task = replace(self._task, consumer=ReplicaSummarizer(detail))
        result = scan_once(
            self._reading,
            task,
            ranges,
            self._context,
            lambda each: self._sizes[each.store_index].of(each),
        )
        if result.cancelled:
            raise CancelledError(0)
        for content in result.contents:
            summary = msgpack.decode(content.digest, type=ReplicaSummary)
            answers.summaries[content.keys][summary.store_index] = summary
        for failure in result.failures:
            brange, message = failure.backup_range, failure.message
            if failure.kind == LowSpaceError.kind:
                answers.interruption = LowSpaceError(message)
            elif failure.is_host_lost:
                answers.interruption = ReaderLostError(message)
            elif failure.is_damage:
                answers.corrupt[brange.raw_keys][brange.store_index] = message
            else:
                error = failure.host_error or BkctlError
                raise error(f"cannot compare the replicas of Region {brange.region.id}: {message}")
        return answers


def _batches[T](items: Iterable[T], size: int) -> Iterator[list[T]]:
    left = iter(items)
    while batch := list(islice(left, size)):
        yield batch
