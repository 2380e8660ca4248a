"""Define what a consumer sees of a planned source, and provide it for stores.

`bkctl.source.scan.chain` provides it for a backup chain.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Protocol

from bkctl.source.plan.estimates import Estimates
from bkctl.source.scan.run import scan_plan

if TYPE_CHECKING:
    from bkctl.regions.plan import BackupRange
    from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
    from bkctl.source.dispatch.dispatcher import RunResult
    from bkctl.source.dispatch.range_failure import RangeFailure
    from bkctl.source.model.context import Reading, ReadPlan, RunContext
    from bkctl.source.model.output import ScanOutput
    from bkctl.source.model.range_progress import Span
    from bkctl.source.model.scope import Scope


class PlannedSource(Protocol):
    """Stores or a backup chain as of a timestamp, with the key ranges to read."""

    @property
    def scope(self) -> Scope:
        """The timestamp, and the kind of data."""

    @property
    def ranges(self) -> Sequence[BackupRange]:
        """The key ranges to read, in key order."""

    @property
    def refused(self) -> Sequence[RangeFailure]:
        """The key ranges that are known to fail, each with the reason."""

    @property
    def lost(self) -> Sequence[UncoveredKeys]:
        """The keys that are skipped because of corruption. A scan can report more."""

    @property
    def omitted(self) -> Sequence[UncoveredKeys]:
        """The keys that a partial backup does not have, because its stores had lost them."""

    @property
    def uncertain(self) -> Sequence[UncoveredKeys]:
        """The keys that are read, but whose rows may be missing, outdated or deleted."""

    def size_of(self, brange: BackupRange) -> int:
        """Estimate the stored bytes of a key range."""

    def scan(self, output: ScanOutput, finished: Iterable[Span], context: RunContext) -> RunResult:
        """Scan the keys that are not `finished` into `output`; return the files and failures."""


class PlannedStores:
    """Open stores with their plan. The caller must call `close` if it has estimated sizes."""

    def __init__(self, job: Reading, read: ReadPlan) -> None:
        self._job, self._read = job, read
        self.scope, self.ranges, self.refused = job.scope, read.ranges, read.refused
        self.lost, self.uncertain = read.lost, read.uncertain
        self.omitted: Sequence[UncoveredKeys] = ()
        self._estimates = [Estimates(each) for each in read.reads]

    def size_of(self, brange: BackupRange) -> int:
        return self._estimates[brange.view].of(brange)

    def scan(self, output: ScanOutput, finished: Iterable[Span], context: RunContext) -> RunResult:
        return scan_plan(self._job, self._read, output, finished, context)

    def close(self) -> None:
        """Close the files that were opened to estimate sizes."""
        for each in self._estimates:
            each.close()
