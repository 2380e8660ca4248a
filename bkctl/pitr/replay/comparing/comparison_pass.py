"""Compare a spooled log with a later backup by key range, in worker processes.

`verify` has its own job, which needs no spool, can run on other hosts, and reports damage.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import CorruptionError, UsageError
from bkctl.keys import NO_KEYS, KeyRange, KeySet, overlapping
from bkctl.pitr.log.backup import find_log
from bkctl.pitr.log.ingested import IngestedRows
from bkctl.pitr.replay.comparing.comparison import Sides, continued_at, split_by_files
from bkctl.pitr.replay.comparing.differences import Certainty, ReplayCounts
from bkctl.pitr.replay.range_passes import RangePasses
from bkctl.pitr.replay.range_worker import RangeJob, WrongBoundsError
from bkctl.pitr.replay.versions import LogWindow
from bkctl.repository.read.backup_reader import merge_chain
from bkctl.repository.read.chain_excerpt import ChainExcerpt, Excerpts
from bkctl.repository.read.chain_reader import ChainReader
from bkctl.repository.read.pair_batches import PairBatch
from bkctl.sst.format.file_reader import FileReader
from bkctl.storage.base import NotFoundError, Storage
from bkctl.storage.url import StorageSpec, open_storage


class _ComparisonJob(Struct, frozen=True):
    """The log and the base of some keys, and the later chain, which continues the base `after`.

    The `ingested` files are read from the storage `log`.
    """

    replay: RangeJob
    later: ChainExcerpt
    after: int | None
    certainty: Certainty
    ingested: IngestedRows
    log: StorageSpec | None

    @property
    def keys(self) -> KeySet:
        return self.replay.keys

    def run(self, check: Callable[[], None]) -> ReplayCounts | None:
        """Compare the keys. Return None for damage, which a serial read then judges."""
        job = self.replay
        if self.ingested and self.log is None:
            return None
        try:
            with (
                open_storage(job.settings.repository) as storage,
                FileReader(job.settings.spool) as spool,
            ):
                sides = Sides(
                    lambda keys: _within(job.base, keys).batches(storage),
                    self._ingested,
                    partial(job.newest, spool, check),
                    lambda keys: _within(self.later, keys).batches(storage),
                    None if self.after is None else partial(self._changes, storage, self.after),
                )
                return sides.compare(job.keys, self.certainty, lambda *read: check())
        except (CorruptionError, NotFoundError, UsageError):
            return None

    def _ingested(self, keys: KeyRange) -> Iterator[PairBatch]:
        if self.log is not None and self.ingested.within(keys):
            with open_storage(self.log) as storage:
                yield from self.ingested.batches(find_log(storage), keys)

    def _changes(
        self, storage: Storage, after: int, keys: KeyRange
    ) -> Iterator[tuple[bytes, bytes | None]]:
        newer = (each for each in _within(self.later, keys).layers if each.number > after)
        layers = [(e.open(storage, self.later.cipher, reads_all=True), e.usable) for e in newer]
        for batch in merge_chain(layers, keys.start_key, keys.end_key):
            yield from ((each.key, each.value) for each in batch.versions())


def _within(excerpt: ChainExcerpt, keys: KeyRange) -> ChainExcerpt:
    return replace(excerpt, keys=keys)


def compare_in_workers(
    passes: RangePasses,
    base: ChainReader,
    log: LogWindow,
    later: ChainReader,
    keys: KeySet,
    certainty: Certainty,
) -> tuple[KeySet, ReplayCounts]:
    """Return those of `keys` that could be compared without damage, and their differences."""
    ours, theirs = Excerpts(base.chain, base.cipher), Excerpts(later.chain, later.cipher)
    pieces = [each for each, _ in split_by_files(keys, later.files, passes.jobs)]

    def jobs() -> Iterator[_ComparisonJob]:
        for job in passes.planned(log, keys, NO_KEYS):
            for number in overlapping(pieces, job.keys.span):
                if own := job.keys.within(pieces[number]):
                    yield _ComparisonJob(
                        replace(job, keys=own, base=ours.of(own.span)),
                        theirs.of(own.span),
                        continued_at(base, later, own),
                        replace(certainty, unsure=certainty.unsure.within(own.span)),
                        log.ingested.within(own.span),
                        log.log.spec,
                    )

    done, counts, finished = list[KeyRange](), ReplayCounts(), set[int]()
    with suppress(WrongBoundsError, CorruptionError), closing(passes.results(jobs())) as results:
        for job, result in results:
            finished.update(overlapping(pieces, job.keys.span))
            passes.report(
                "checking the log against a later backup", len(finished), len(pieces), 0, 0
            )
            if isinstance(result, ReplayCounts):
                done += job.keys.ranges
                counts.add(result)
        return KeySet.of(done), counts
    return NO_KEYS, ReplayCounts()
