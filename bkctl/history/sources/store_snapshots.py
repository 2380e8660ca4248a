"""Plans where to read the history of each key in one set of store snapshots, and scans it."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import pairwise
from operator import attrgetter

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.memcomparable import encode
from bkctl.errors import Advice, BkctlError, CorruptionError, RangesFailedError
from bkctl.history.sources.omissions import Omissions
from bkctl.keys import KeyRange, KeySet
from bkctl.mvcc.format.keys import MAX_TS
from bkctl.regions.check import NOT_LEADER
from bkctl.regions.plan import BackupRange
from bkctl.source.interface import scan_plan
from bkctl.source.model.context import RunContext
from bkctl.source.model.output import ScanOutput
from bkctl.source.model.scope import Scope
from bkctl.source.planning_steps import Sizes, plan_changes
from bkctl.source.results import RunResult
from bkctl.source.stores import StoreSource
from bkctl.verdict.kinds import Flag

# These limit the temporary files that wait to be read.
_PORTION_BYTES, _PORTION_RANGES = 1 << 30, 4096
_ABSENT = "absent"
_QUORUM_ADVICE = (
    "include the missing stores with --topology (their hosts must be up) or with more --db, or "
    "read a running cluster with only --pd"
)


class StoreSnapshots:
    """The plan for reading the time range of `scope` in the current snapshots of a source."""

    def __init__(self, source: StoreSource, scope: Scope) -> None:
        found = source.check(scope)
        self._refusals = {} if found.regions.chosen is None else found.regions.chosen.refused
        # No file is left out, because a key's value before the time range can be in any of them.
        reading = self.reading = replace(
            source.reading(scope),
            reads_all=True,
            keeps_files=True,
            is_resumable=False,
            checks_start=False,
            may_omit=source.request.skips_damaged,
        )
        read = self.plan = source.plan(reading, found)
        self._ranges = sorted(read.ranges, key=attrgetter("start_key"))
        usable = replace(read.plan, ranges=tuple(self._ranges))
        self._changed = plan_changes(usable, reading.stores, scope.start_ts, MAX_TS).ranges
        self._sizes = [Sizes(each.files, each.blobs) for each in read.reads]

    @property
    def is_live(self) -> bool:
        """Whether TiKV is running on any of the stores."""
        return any(source.is_live for source in self.reading.stores.sources)

    def first_portion(
        self, wanted: Iterable[KeyRange], *, takes_all: bool
    ) -> tuple[KeySet, list[BackupRange]]:
        """Plan one scan of limited size, starting at the first of the key ranges `wanted`.

        Return the keys that the scan accounts for, and the ranges to read. Unless `takes_all` asks
        for unchanged keys too, ranges that cannot have changed are not read.
        """
        taken: list[KeyRange] = []
        ranges: list[BackupRange] = []
        size = 0
        for keys in wanted:
            for brange in _within(self._ranges if takes_all else self._changed, keys):
                if size >= _PORTION_BYTES or len(ranges) >= _PORTION_RANGES:
                    if keys.start_key < brange.raw_start_key:
                        taken.append(KeyRange(keys.start_key, brange.raw_start_key))
                    return KeySet.of(taken), ranges
                ranges.append(replace(brange, takes_all=takes_all))
                size += self._sizes[brange.store_index].of(brange)
            taken.append(keys)
        return KeySet.of(taken), ranges

    def scan(
        self, keys: KeySet, ranges: Sequence[BackupRange], output: ScanOutput, context: RunContext
    ) -> RunResult:
        """Scan the ascending `ranges` of `keys` into `output`, with retries and repairs.

        The files can also have keys outside `keys`, whose histories may be wrong.
        """
        gaps = (KeyRange(encode(a.end_key), encode(b.start_key)) for a, b in pairwise(keys.ranges))
        lower, upper = ranges[0].data_start_key, ranges[-1].data_end_key
        reads = tuple(
            replace(
                each,
                files=[f for f in each.files if f.largest_key >= lower and f.smallest_key < upper],
            )
            for each in self.plan.reads
        )
        plan = replace(self.plan.plan, ranges=tuple(ranges))
        read = replace(self.plan, plan=plan, reads=reads, refused=())
        return scan_plan(replace(self.reading, ignored=KeySet.of(gaps)), read, output, (), context)

    def missing(self, wanted: KeySet) -> Iterator[Unreadable]:
        """Yield the key ranges that overlap `wanted`, and that the plan cannot read."""
        return (each for each in self._missing if wanted.meets(each.keys))

    @cached_property
    def _missing(self) -> list[Unreadable]:
        found = [Unreadable(e.keys, e.reason, CorruptionError.kind) for e in self.plan.lost]
        for failure in self.plan.refused:
            why = self._refusals.get(failure.backup_range.region.id)
            message = (
                why.advising(_QUORUM_ADVICE)
                if why and why.kind == failure.kind
                else failure.message
            )
            found.append(Unreadable(raw_keys(failure.backup_range), message, failure.kind))
        advice = "specify all of the cluster's stores with --db or --topology"
        uncovered = self.plan.cover.uncovered
        return found + [Unreadable(e.keys, f"{e.reason}; {advice}", _ABSENT) for e in uncovered]


class Unreadable(Struct, frozen=True):
    """Keys whose changes the stores do not supply. `kind` is the category of the error."""

    keys: KeyRange
    reason: str
    kind: str

    def error(self, wanted: KeySet) -> BkctlError:
        """Return the exception for a read of `wanted`."""
        error = CorruptionError if self.kind == CorruptionError.kind else RangesFailedError
        keys = wanted.within(self.keys)
        return error(f"cannot read the changes of keys {keys} from the stores: {self.reason}")

    def skip(self, wanted: KeySet, omissions: Omissions) -> None:
        """Record these keys as left out of a read of `wanted`, or raise their refusal."""
        error = self.error(wanted)
        if self.kind == NOT_LEADER:
            raise error.advising(Advice("To read them without a quorum", {"allow_minority": True}))
        option = Flag.ALLOW_GAPS if self.kind == _ABSENT else Flag.SKIP_DAMAGED
        omissions.skip(wanted.within(self.keys), error, option, self.reason)


def raw_keys(brange: BackupRange) -> KeyRange:
    """Return the bounds of `brange` as unencoded user keys."""
    return KeyRange(brange.raw_start_key, brange.raw_end_key)


def _within(ranges: Sequence[BackupRange], keys: KeyRange) -> Iterator[BackupRange]:
    """Yield the parts of the ascending `ranges` that hold `keys`."""
    start, end = (encode(key) if key else b"" for key in (keys.start_key, keys.end_key))
    first = max(0, bisect_right(ranges, start, key=attrgetter("start_key")) - 1)
    for number in range(first, len(ranges)):
        each = ranges[number]
        if end and each.start_key >= end:
            return
        if not each.end_key or each.end_key > start:
            stop = min(filter(None, (each.end_key, end)), default=b"")
            yield replace(each, start_key=max(start, each.start_key), end_key=stop)
