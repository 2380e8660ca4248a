"""Read a log by key range in worker processes.

1. download   copy the parts of the keys into the spool
2. cut        cut the keys where few parts reach across
3. replay     sort each range in memory, write its newest versions, and count its commits

A range that cannot be cut, such as one hot Region, is sorted in a compressed temporary file. The
workers handle only intact data. Whatever they leave undone is read by `LogBackup.versions`, which
alone decides what damage means.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.codec.memcomparable import encode, first_key_from
from bkctl.errors import BkctlError
from bkctl.keys import KeyRange, KeySet
from bkctl.pitr.log.part_index import Outline
from bkctl.pitr.replay.evidence.commit_counts import CommitCounts
from bkctl.pitr.replay.range_worker import (
    Job,
    PassSettings,
    RangeJob,
    RangeResult,
    WrongBoundsError,
    run_job,
)
from bkctl.pitr.replay.versions import LogWindow
from bkctl.process.workers.job_loop import JobLoop
from bkctl.process.workers.pool import started_pool
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.read.chain_excerpt import Excerpts
from bkctl.storage.url import StorageSpec

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


RANGE_BYTES = 24 << 20
"""The memory for a range's records at which it is cut, well below that of a sorted run."""

ShowProgress = Callable[[str, int, int, int, int], None]
"""Receives the name of a step, and its `bkctl.pitr.log.spool.Progress`."""
Replayed = list[tuple[KeySet, list[BackupFile]]]


def cut_ranges(
    parts: Iterable[Outline], through_ts: int
) -> Iterator[tuple[KeyRange, list[int], int]]:
    """Divide all keys, and yield each range with the IDs of its `parts` and its own stored bytes.

    The parts are ordered by their first keys. A cut may cause a quarter of its range to be read
    again. Parts that go on after `through_ts` do not count, because a running task can still add
    such parts, and a resumed command must get the same files.
    """
    start, ids, weight, size = b"", list[int](), 0, 0
    across, across_weight = list[tuple[bytes, int, int]](), 0
    for first, last, id, memory, stored, max_ts in parts:
        own = memory if max_ts <= through_ts else 0
        if own and weight >= RANGE_BYTES:
            border = encode(key := first_key_from(first))
            while across and across[0][0] < border:
                across_weight -= heapq.heappop(across)[2]
            if key > start and border <= first and across_weight <= weight // 4:
                yield KeyRange(start, key), ids, size
                start, ids, weight, size = key, [each[1] for each in across], 0, 0
        ids.append(id)
        heapq.heappush(across, (last, id, own))
        weight, size, across_weight = weight + own, size + stored, across_weight + own
    yield KeyRange(start, b""), ids, size


class RangePasses(Struct, frozen=True):
    """Runs passes with up to `jobs` workers. `check` raises to stop them.

    `cipher` is the key of the temporary files that they write.
    """

    repository: StorageSpec
    base: Excerpts
    counts: CommitCounts
    jobs: int
    check: Callable[[], None]
    show: ShowProgress
    cipher: Cipher | None = None

    def run(
        self, log: LogWindow, keys: KeySet, counted: KeySet, folder: Path | None = None
    ) -> Replayed:
        """Read `keys`, count the `counted` ones, and write the newest versions into any `folder`.

        Return the keys that are done, with their files, in key order.
        """
        times, source = (log.start_ts, log.end_ts), log.log
        if not keys or log.start_ts >= log.end_ts or source.spool is None:
            return []
        jobs = self.planned(log, keys, counted, folder)
        census, done = self.counts.begin(*times), dict[int, tuple[KeySet, list[BackupFile]]]()
        size, total = 0, source.index.chosen_size()
        results = self.results(jobs)
        with suppress(WrongBoundsError), closing(results):
            for job, result in results:
                size += job.size
                self.report(
                    "replaying the log" if folder else "checking the log", 0, 0, size, total
                )
                if isinstance(result, RangeResult):
                    done[job.number] = job.keys, result.files
                    for each in result.counts:
                        self.counts.add(census, each)
            census.keys = counted & KeySet.of(e for own, _ in done.values() for e in own.ranges)
            self.counts.finished.append(census)
            return [done[number] for number in sorted(done)]
        return []

    def planned(
        self, log: LogWindow, keys: KeySet, counted: KeySet, folder: Path | None = None
    ) -> Iterator[RangeJob]:
        """Download the log of `keys`, and return the jobs of the ranges that seem intact."""
        times, source = (log.start_ts, log.end_ts), log.log
        if log.start_ts >= log.end_ts or source.spool is None:
            return iter(())
        source.prefetch(*times, keys, partial(self.report, "downloading the log"))
        keys = KeySet.of(each for each in keys.ranges if source.is_listed_fully(*times, each))
        settings = PassSettings(
            source.spool.path,
            source.keys,
            self.repository,
            *times,
            self.counts.edges,
            folder,
            self.cipher,
        )
        return self._jobs(log, settings, keys, counted)

    def report(self, step: str, *progress: int) -> None:
        """Show the progress of a step, unless the work is to stop."""
        self.check()
        self.show(step, *progress)

    def _jobs(
        self, log: LogWindow, settings: PassSettings, keys: KeySet, counted: KeySet
    ) -> Iterator[RangeJob]:
        index, spool = log.log.index, log.log.spool
        assert spool is not None
        for number, (span, ids, size) in enumerate(cut_ranges(index.chosen_by_key(), log.end_ts)):
            found = [(*row, spool.find(row[0], *where)) for row, where in index.stored(ids)]
            parts = [(*each[:3], each[3]) for each in found if each[3] is not None]
            if (own := keys.within(span)) and len(parts) == len(found):
                base = self.base.of(own.span)
                yield RangeJob(settings, number, own, counted.within(span), base, parts, size)

    def results[JobT: Job](self, jobs: Iterator[JobT]) -> Generator[tuple[JobT, object]]:
        """Run `jobs`, and yield each with its result, in any order."""
        first = list(islice(jobs, max(2, self.jobs)))
        if len(first) < 2:  # Starting a worker would take longer.
            yield from ((each, each.run(self.check)) for each in first)
            return
        with started_pool(min(self.jobs, len(first)), run_job, run_job.__module__) as pool:
            for event in JobLoop(pool, each_round=self.check).results(chain(first, jobs)):
                if isinstance(event.event, BkctlError):
                    raise event.event
                yield event.job, event.event
