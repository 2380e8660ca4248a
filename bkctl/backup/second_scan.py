"""Replace some keys of a backup that is not published yet, by a full scan of new snapshots."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from bkctl.backup.publish.report import with_statistics
from bkctl.backup.state import BackupSetup
from bkctl.errors import BkctlError
from bkctl.keys import NO_KEYS, KeySet
from bkctl.process.events import Listener, OperationCounts
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.repository.catalog.chain_coverage import taken_in_full
from bkctl.source.gc_check import check_snapshot_safe_point
from bkctl.source.interface import scan_plan
from bkctl.source.model.context import ReadPlan, RunContext
from bkctl.source.recovery_point import with_recovery_points
from bkctl.source.results import RunResult
from bkctl.source.stores import StoreSource, opened_stores
from bkctl.verdict.notice import routine


class SecondScan(Struct):
    """A `ScanAgain` function, which updates the `result` of the first scan.

    The first scan's files stay until the backup is published, so a failure loses nothing.
    """

    setup: BackupSetup
    context: RunContext
    report: Report
    result: RunResult

    def __call__(self, keys: KeySet) -> tuple[Report, Sequence[BackupFile], KeySet] | None:
        first, report, notify = self.result, self.report, self.context.notify
        covered = report.covered or ()
        keys |= KeySet.of(each.keys for each in first.files if keys.meets(each.keys))
        keys &= KeySet.of(each.keys for each in covered)
        if not keys:
            return None
        notify(routine("some keys differ from TiKV's checksums; scanning them again"))
        try:
            second = self._scan(keys)
        except BkctlError as e:
            notify(routine(f"the second scan has failed: {e}"))
            return None
        first.files = [*(e for e in first.files if not keys.meets(e.keys)), *second.files]
        locks = (each for each in first.decided_locks if each.key not in keys or each.count > 1)
        first.decided_locks = [*locks, *second.decided_locks]
        # A digest of the first scan would tell the next backup that the chain has other keys.
        contents = [*(e for e in report.contents if not keys.meets(e.keys)), *second.contents]
        report = replace(
            report,
            covered=taken_in_full(covered, keys.ranges),
            contents=tuple(sorted(contents, key=lambda each: each.keys.start_key)),
            repairs=tuple(dict.fromkeys((*report.repairs, *second.repairs))),
        )
        return with_statistics(report, first), tuple(first.files), keys

    def _scan(self, keys: KeySet) -> RunResult:
        """Save `keys` in full. Raise BkctlError unless the result has every write to them."""
        scope = replace(self.setup.scope, keys=keys)

        def plan(source: StoreSource) -> tuple[BackupSetup, ReadPlan]:
            found = source.check(scope)
            check_snapshot_safe_point(self.setup, source.stores)
            base = replace(self.setup.base, covered_keys=NO_KEYS, sums=())
            setup = replace(self.setup, stores=source.stores, scope=scope, base=base)
            return setup, source.plan(setup, found)

        context = replace(self.context, listener=_StorageCounts(self.context.listener))
        with opened_stores(self.setup.request, context, plan) as (setup, read):
            result = scan_plan(setup, read, setup.output, (), context)
            covered = with_recovery_points(read.cover.covered, setup, read, self.result.newest_ts)
        for failure in result.failures:
            if keys.meets(failure.backup_range.raw_keys):
                raise BkctlError(failure.message)
        complete = KeySet.of(e.keys for e in covered if e.through in (None, scope.end_ts))
        if result.cancelled or read.is_damaged or keys - complete:
            raise BkctlError("it was interrupted, or the stores no longer have all writes")
        result.repairs += read.repairs
        return result


class _StorageCounts(Listener):
    """Passes on only the use of the storage, because the first scan has counted these keys."""

    def __init__(self, listener: Listener) -> None:
        self._listener = listener

    def storage_used(self, counts: Sequence[OperationCounts]) -> None:
        self._listener.storage_used(counts)
