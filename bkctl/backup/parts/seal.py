"""Check that the per-store backups form one complete backup, and publish it (`bkctl seal`).

1. read      the states of all stores; no per-store backup may be running
2. check     same cluster and settings, every state newer than the end timestamp, same base
3. select    replicas from all states; no store may have committed entries left to apply
4. collect   the valid checkpoints of all stores (`bkctl.backup.parts.finished_ranges`)
5. confirm   by TiKV's checksums, if a store seals the backup itself; there is no second scan
6. publish   as for any other backup

If that fails, the stores that came last are left out, because the others may have completed the
backup as a Raft quorum. If there are still problems, they are reported per store with the command
to run, and nothing is published.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator
from functools import partial

from msgspec import Struct, field, structs

from bkctl.backup.confirmation import Confirmer
from bkctl.backup.findings import replica_findings
from bkctl.backup.incremental.base_selection import BackupIdentity, find_base
from bkctl.backup.parts.finished_ranges import Gathered, StoreCheckpoint, gather
from bkctl.backup.parts.gc_age import describe_missing_ranges, may_be_collected
from bkctl.backup.parts.incremental_notes import describe_incremental
from bkctl.backup.parts.parts_dir import PartsFolder
from bkctl.backup.parts.quorum import Quorum, earlier_quorums
from bkctl.backup.parts.register import was_taken_in_time
from bkctl.backup.parts.settings import PartSettings, read_settings
from bkctl.backup.parts.state import PartState
from bkctl.backup.publish.br_schemas import is_for_tables
from bkctl.backup.publish.keyspaces import with_keyspaces
from bkctl.backup.publish.publication import FinishedBackup, publish_backup
from bkctl.backup.publish.report import with_statistics
from bkctl.codec.tso import format_ts
from bkctl.errors import KINDS, CorruptionError, KeyIsLockedError, StorageError, UsageError
from bkctl.keys import ALL_KEYS, KeySet
from bkctl.raft.replica_choice import is_by_proof
from bkctl.regions.keyspace import Keyspace, merge_keyspaces
from bkctl.regions.plan import BackupRange, Plan, to_raw_key
from bkctl.regions.region_map import SkippedRegion
from bkctl.repository.backup_dir.recovery_point import RecoveryPoints
from bkctl.repository.backup_dir.report import KeyRange, RangeCounts, RangeError, Report
from bkctl.repository.backupmeta.covered_keys import CoveredKeys
from bkctl.repository.backupmeta.names import KEY_CHECK_SETTING
from bkctl.repository.catalog.chain_coverage import taken_in_full
from bkctl.repository.catalog.entries.claim import join_rules
from bkctl.repository.locking.lock import RepositoryLock, repository_lock
from bkctl.source.model.base import BaseBackup
from bkctl.source.outcome import uncovered_to_errors
from bkctl.source.planning_steps import (
    UNCHANGED,
    Cover,
    Regions,
    chosen_notes,
    compute_coverage,
    describe_absent_stores,
    describe_hung_stores,
    describe_stopped_stores,
    limited_to,
    plan_regions,
    since_base,
)
from bkctl.source.prover import describe_proved
from bkctl.storage.base import Storage
from bkctl.store.datadir.store_ident import API_V1
from bkctl.tidb.table_filter import TableFilter
from bkctl.tidb.tablecodec import META_KEYS
from bkctl.verdict.notice import Notify

_LOCK_ADVICE = (
    "; run bkctl backup --part for that store again after the lock's transaction has ended; if "
    "the cluster is offline, back up the stores together (bkctl backup with --topology, or with "
    "--db A --db B), so that the transaction's status can be looked up; backing up all stores with "
    "an earlier --end-ts drops every commit after that time, including acknowledged ones"
)


_NO_BASE = BaseBackup(0, "", "")


class StoreJoinedError(StorageError):
    """A store joined a `--part` backup during publishing, which must therefore be repeated."""


class NeededRun(Struct, frozen=True):
    """A run of `bkctl backup --part` that a backup needs before it can be published.

    - `state`: what the store recorded in its last run, or None if there is no readable record.
    - `arguments`: the recorded arguments of that run, or else those of another store.
    """

    store_id: int
    state: PartState | None
    settings: PartSettings
    arguments: tuple[str, ...]


class SealOutcome(Struct, frozen=True):
    """The result of `bkctl seal`, which combines per-store backups into one published backup.

    The report's status is `ok` if the backup was published. Otherwise `remedies` lists the commands
    that the user must run first, and `can_take_over` says whether a new run on a store that has
    already taken part could help.
    """

    report: Report
    remedies: tuple[NeededRun, ...]
    can_take_over: bool = False


class _Problems(Struct):
    """The errors that prevent publishing a `--part` backup, and the stores that must run."""

    errors: list[RangeError] = field(default_factory=list)
    stores: set[int] = field(default_factory=set)

    def add(self, message: str, kind: str = "other") -> None:
        self.errors.append(RangeError(0, b"", b"", kind, message))


def seal(
    storage: Storage,
    name: str,
    *,
    allow_gaps: bool = False,
    notify: Notify = lambda message: None,
    wait_lock: float = 0.0,
    confirmer: Confirmer | None = None,
) -> SealOutcome:
    """Publish backup `name` if its per-store backups are complete, or list the missing keys.

    Hold the repository lock and every store's lock, waiting up to `wait_lock` seconds for each.
    Raise UsageError if no `--part` backup has that name, RepositoryLockedError if another run holds
    a lock, and StorageError if the storage fails.
    """
    started_at = time.time()
    folder = PartsFolder(storage, name)
    with contextlib.ExitStack() as held:
        lock = held.enter_context(repository_lock(storage, "seal", notify=notify, wait=wait_lock))
        settings = read_settings(folder)
        for store_id in folder.store_ids("state", "lock"):
            held.enter_context(folder.lock(store_id, "seal", notify, wait_lock))
        return _Sealing(folder, settings, started_at, allow_gaps, notify, confirmer).run(lock)


class _Sealing:
    """One attempt to check and publish a backup that was taken with `--part`."""

    def __init__(
        self,
        folder: PartsFolder,
        settings: PartSettings,
        started_at: float,
        allow_gaps: bool,
        notify: Notify,
        confirmer: Confirmer | None,
    ) -> None:
        self._confirmer = confirmer
        self._folder, self._settings, self._notify = folder, settings, notify
        self._started_at, self._allow_gaps = started_at, allow_gaps
        self._problems = _Problems()
        self._plain = False
        self._asked = KeySet((settings.window,))
        self._all: list[PartState] = []

    def run(self, lock: RepositoryLock) -> SealOutcome:
        """Publish the backup if its per-store backups are complete, and return the outcome."""
        states = self._all = self._states()
        base = self._base(states)
        if not states or self._problems.errors or base is None:
            return self._refused(self._report(), can_take_over=base is not None)
        self._plain = self._settings.has_plain_keys(states[0].ident.api_version)
        quorum = Quorum.of(states, allow_minority=self._settings.allow_minority)
        report, gathered = self._check(quorum, base, self._allow_gaps)
        if not self._problems.errors:
            return SealOutcome(self._publish(report, gathered, quorum, base, lock), ())
        problems = self._problems
        for earlier in earlier_quorums(quorum):
            self._problems = _Problems()
            other_report, other = self._check(earlier, base, allow_gaps=False)
            if not self._problems.errors:
                return SealOutcome(self._publish(other_report, other, earlier, base, lock), ())
        self._problems = problems
        if self._folder.has_gc_passed():
            self._problems = _Problems()
            self._problems.add(
                f"GC has passed the end timestamp ({format_ts(self._settings.end_ts)}), so the "
                "missing key ranges can no longer be backed up; start a new backup by running "
                "bkctl backup --part without --name and --end-ts on every host"
            )
            return self._refused(report)
        end_ts = self._settings.end_ts
        has_gc = self._settings.mode == "txn" and not quorum.is_dead
        if has_gc and problems.stores and may_be_collected(end_ts, self._started_at):
            report = structs.replace(report, notes=(*report.notes, describe_missing_ranges(end_ts)))
        return self._refused(report, can_take_over=bool(gathered.left or quorum.behind))

    def _check(self, quorum: Quorum, base: BaseBackup, allow_gaps: bool) -> tuple[Report, Gathered]:
        """Combine the per-store backups of `quorum`, and record errors that prevent publishing.

        Return (the provisional report, the finished files and the missing key ranges).
        """
        table_keys = self._folder.read_table_keys() if self._settings.tables else None
        if self._settings.tables:
            self._asked = table_keys or META_KEYS
        plan, cover = self._plan(quorum, base)
        gathered = gather(self._folder, quorum, plan, self._plain)
        report = self._report(quorum, plan, cover, gathered, base)
        is_done = not (gathered.left or gathered.refused or cover.uncovered)
        if not (is_done and all(each.is_final for each in gathered.used)):
            self._check_applied(quorum)
        if not self._problems.errors:
            self._check_done(quorum, gathered)
            if not allow_gaps:
                self._problems.errors += uncovered_to_errors(cover.uncovered)
        if self._settings.tables and table_keys is None:
            self._problems.add(
                "the tables that --filter selects are not backed up yet, because the stores need "
                "TiDB's schemas first; run bkctl backup --part again for each store"
            )
            for state in quorum.states:
                self._problems.stores.add(state.store_id)
        return report, gathered

    def _states(self) -> list[PartState]:
        """Return the readable Raft states that the stores have recorded in this backup.

        A state that is corrupt or does not match the backup adds an error that prevents publishing.
        """
        found: list[PartState] = []
        store_ids = self._folder.store_ids("state")
        if not store_ids:
            self._problems.add(
                "no store has recorded its state for this backup yet; run bkctl backup "
                "--part for each store"
            )
        for store_id in store_ids:
            try:
                state = self._folder.read_state(store_id)
            except CorruptionError as e:
                self._problems.add(
                    f"{e}; run bkctl backup --part for that store again", "corruption"
                )
                self._problems.stores.add(store_id)
                continue
            if state is None:
                continue
            if problem := self._problem(state, found):
                self._problems.add(f"store {store_id}: {problem}")
                self._problems.stores.add(store_id)
            found.append(state)
        return found

    def _problem(self, state: PartState, before: list[PartState]) -> str:
        """Return why a store's `--part` backup cannot be combined with the others, or "" if it can.

        `state` is the state that the store recorded, and `before` are those of the stores already
        checked.
        """
        settings = self._settings
        if state.settings != settings.digest:
            return "it was backed up with different options or for a different time range"
        if state.ident.cluster_id != settings.cluster_id:
            return f"it belongs to cluster {state.ident.cluster_id}, not {settings.cluster_id}"
        if before and state.ident.api_version != before[0].ident.api_version:
            return "its API version differs from that of the other stores"
        if not was_taken_in_time(state, self._folder, settings.end_ts):
            return "it was backed up before --end-ts was safely past, so writes may be missing"
        return ""

    def _check_applied(self, quorum: Quorum) -> None:
        for store_id in quorum.behind:
            self._problems.add(
                f"store {store_id}: states recorded later by other stores show that it has "
                "committed Raft log entries that its --part run did not apply"
            )
            self._problems.stores.add(store_id)

    def _base(self, states: list[PartState]) -> BaseBackup | None:
        """Return the earlier backup (the base) that this `--part` backup builds on.

        The base is looked up again, because the repository may have changed since the backup
        started. If the lookup fails or finds a different base, record an error and return None.
        """
        settings = self._settings
        if not settings.base:
            return BaseBackup(settings.start_ts, "", "")
        subject = BackupIdentity(
            0,
            settings.cluster_id,
            settings.window,
            settings.mode,
            api_version=states[0].ident.api_version if states else API_V1,
            key_check=str(settings.all.get(KEY_CHECK_SETTING, "")),
            tables=join_rules(settings.tables),
        )
        try:
            base = find_base(self._folder.storage, subject, settings.end_ts)
        except UsageError as e:
            self._problems.add(str(e))
            return None
        if (base.name, base.start_ts) != (settings.base, settings.start_ts):
            self._problems.add(
                f"the backup was started with base backup {settings.base}, but that has changed "
                f"({base.note}); back up the stores again with a different --name"
            )
            return None
        return base

    def _plan(self, quorum: Quorum, base: BaseBackup) -> tuple[Plan, Cover]:
        settings, chosen = self._settings, quorum.regions
        keys = settings.window.start_key, settings.window.end_key
        regions = Regions(chosen.region_map, chosen.skipped, chosen)
        plan = plan_regions(regions, keys, None, is_raw=self._plain)
        if base.name:
            plan = since_base(plan, base.covered_keys, self._plain)
        if settings.tables:
            plan = limited_to(plan, self._asked, self._plain)
        cover = compute_coverage(plan, self._asked, settings.start_ts, self._plain)
        return plan, cover

    def _check_done(self, quorum: Quorum, gathered: Gathered) -> None:
        """Record an error for each key range that is not backed up.

        Also record each store that must run again or has not run yet.
        """
        missing = quorum.missing()
        for brange, why in gathered.refused:
            message = why.message
            if quorum.choices[brange.region.id].lacking:
                message = (
                    f"{quorum.choices[brange.region.id].lacking}: without a Raft quorum, the "
                    "acknowledged writes are unknown; run bkctl backup --part for the missing "
                    "stores too"
                )
            self._add(
                brange.region.id, (brange.raw_start_key, brange.raw_end_key), why.kind, message
            )
            for store_id in missing:
                self._problems.stores.add(store_id)
        names = [file.name for file in gathered.result.files]
        if len(set(names)) < len(names):
            self._problems.add(
                "the backup's checkpoints are inconsistent: two ranges refer to the same file; "
                "back up the stores again with a different --name"
            )
        reports: dict[int, Report | None] = {}
        for brange in gathered.left:
            state = quorum.states[brange.store_index]
            if state.store_id not in reports:
                reports[state.store_id] = self._folder.read_report(state.store_id)
            keys = brange.raw_start_key, brange.raw_end_key
            kind, message = _find_reported_error(reports[state.store_id], brange.region.id)
            text = (
                f"the selected replica is on store {state.store_id}, whose --part run has not "
                "backed up this range"
            )
            if kind == KeyIsLockedError.kind:
                message += _LOCK_ADVICE
            self._add(brange.region.id, keys, kind, f"{text}{message and f': {message}'}")
            self._problems.stores.add(state.store_id)

    def _add(self, region_id: int, keys: tuple[bytes, bytes], kind: str, message: str) -> None:
        self._problems.errors.append(RangeError(region_id, *keys, kind, message))

    def _needed_run(self, store_id: int) -> NeededRun:
        state = next((each for each in self._all if each.store_id == store_id), None)
        digest = self._settings.digest
        usable = (each.options for each in (state, *self._all) if each and each.settings == digest)
        return NeededRun(store_id, state, self._settings, next(usable, ()))

    def _report(
        self,
        quorum: Quorum | None = None,
        plan: Plan | None = None,
        cover: Cover | None = None,
        gathered: Gathered | None = None,
        base: BaseBackup = _NO_BASE,
    ) -> Report:
        """Build the report of the combined backup, with the provisional status `ok`."""
        settings = self._settings
        report = Report(
            name=self._folder.name,
            status="ok",
            mode=settings.mode,
            start_ts=settings.start_ts,
            end_ts=settings.end_ts,
            cluster_id=settings.cluster_id,
            storage=self._folder.storage.url,
            codec=settings.codec,
            started_at=self._started_at,
            base=settings.base,
            base_end_ts=base.start_ts if base.name else 0,
            base_sha256=base.sha256,
            filter=settings.tables,
        )
        if quorum is None or plan is None or cover is None or gathered is None:
            return report
        planned = {brange.region.id for brange in plan.ranges}
        held_back_bytes, keyspaces = 0, tuple[Keyspace, ...]()
        for state in quorum.states:
            if (part_report := self._folder.read_report(state.store_id)) is not None:
                held_back_bytes += part_report.held_back_bytes
                keyspaces = merge_keyspaces((keyspaces, part_report.keyspaces))
        covered = self._covered(gathered, cover)
        report = structs.replace(
            report,
            ranges=RangeCounts(
                gathered.total,
                gathered.done,
                gathered.total - gathered.done,
                len(plan.skipped) + len(gathered.unchanged),
            ),
            covered=covered,
            contents=tuple(gathered.result.contents),
            complete_through=base.through.after(covered).least(self._asked),
            uncovered=cover.uncovered,
            replicas=chosen_notes(plan, quorum.choices, quorum.states),
            minority=tuple(each for each in quorum.regions.minority if each in planned),
            skipped=(*plan.skipped, *map(self._unchanged, gathered.unchanged)),
            gaps=tuple(
                KeyRange(
                    to_raw_key(gap.start_key, self._plain), to_raw_key(gap.end_key, self._plain)
                )
                for gap in plan.gaps
            ),
            parts=gathered.notes,
            held_back_bytes=held_back_bytes,
            notes=(
                *describe_proved(
                    each.store_id for each in quorum.states if is_by_proof(each.replica_statuses)
                ),
                *describe_incremental(plan, base),
                *describe_absent_stores(
                    quorum.choices, [each.store_id for each in quorum.states], quorum.old_disks
                ),
            ),
        )
        report = with_keyspaces(report, keyspaces, base, quorum.states[0].ident.api_version)
        return with_statistics(report, gathered.result)

    def _covered(self, gathered: Gathered, cover: Cover) -> tuple[CoveredKeys, ...]:
        """Return the backup's key ranges, each with the timestamp up to which it has every write.

        Each timestamp comes from the report of the store that backed up the range.
        """
        recovery_points = [(self._settings.end_ts, ALL_KEYS)]
        for store_id in sorted({each.store_id for each in gathered.used}):
            own = [each for each in gathered.used if each.store_id == store_id]
            recovery_points += self._recovery_points_of_store(store_id, own)
        missing = (*gathered.left, *(brange for brange, _ in gathered.refused))
        keys = KeySet.of(KeyRange(each.raw_start_key, each.raw_end_key) for each in missing)
        recovery_points.append((0, keys))
        return RecoveryPoints.of(recovery_points).annotate(
            taken_in_full(cover.covered, gathered.result.in_full)
        )

    def _recovery_points_of_store(
        self, store_id: int, used: list[StoreCheckpoint]
    ) -> Iterator[tuple[int, KeySet]]:
        """Yield (timestamp, keys) pairs that say up to when one store's backup has every write.

        The timestamps come from the store's report. Only `used`, the ranges taken from this store,
        are included. Keys that the report omits, for example because the run was killed, get the
        timestamp in their checkpoint. The timestamp 0 means that nothing is guaranteed.
        """
        report, own = self._folder.read_report(store_id), _keys_of(used)
        by_time: dict[int, list[KeyRange]] = {}
        for each in (report and report.covered) or ():
            through = self._settings.end_ts if each.through is None else each.through
            by_time.setdefault(through, []).append(each.keys)
        for through, ranges in by_time.items():
            yield through, own & KeySet.of(ranges)
        reported = KeySet.of(keys for ranges in by_time.values() for keys in ranges)
        for point in {each.recovery_point for each in used}:
            yield point, _keys_of(each for each in used if each.recovery_point == point) - reported
        for point in {each.latest_recovery_point for each in used}:
            if point < self._settings.end_ts:
                yield point, _keys_of(each for each in used if each.latest_recovery_point == point)

    def _unchanged(self, brange: BackupRange) -> SkippedRegion:
        return SkippedRegion(brange.region.id, f"{UNCHANGED} {format_ts(self._settings.start_ts)}")

    def _refused(self, report: Report, *, can_take_over: bool = False) -> SealOutcome:
        status = "partial" if report.ranges.done else "failed"
        report = structs.replace(
            report,
            status=status,
            errors=tuple(self._problems.errors),
            seconds=round(time.time() - self._started_at, 3),
        )
        runs = tuple(map(self._needed_run, sorted(self._problems.stores)))
        return SealOutcome(report, runs, can_take_over)

    def _describe_store_problems(self, quorum: Quorum) -> Iterator[str]:
        """Yield a warning for each missing, stopped or hung store, and each run that has died."""
        is_live = {state.store_id: state.is_live for state in self._all}
        yield from describe_absent_stores(quorum.choices, is_live, quorum.old_disks)
        yield from describe_stopped_stores(is_live)
        if self._confirmer is not None:
            yield from describe_hung_stores(is_live, self._confirmer.request.cluster)
        for store_id in is_live:
            if self._folder.read_report(store_id) is None:
                yield (
                    f"the backup on store {store_id} stopped before it had finished its share; "
                    "check that host's log for the cause"
                )

    def _publish(
        self,
        report: Report,
        gathered: Gathered,
        quorum: Quorum,
        base: BaseBackup,
        lock: RepositoryLock,
    ) -> Report:
        folder, settings, confirmer = self._folder, self._settings, self._confirmer
        scope, files = settings.scope(quorum.states[0].ident.api_version), gathered.result.files

        def check() -> None:
            lock.check()
            if self._folder.store_ids("state") != [state.store_id for state in self._all]:
                raise StoreJoinedError(
                    f"{self._folder.backup_dir.where}: another store joined the backup while it "
                    "was being sealed, so it was not published; run bkctl seal again"
                )

        if confirmer is not None:
            report = confirmer.confirmed(
                report,
                gathered.result,
                folder.storage,
                scope.window,
                scope.api_version,
                base,
                is_live=not quorum.is_dead,
                saw_damage=folder.has_damage()
                or bool(replica_findings(folder.storage, settings.cluster_id, self._notify)),
            )
        shares = (self._folder.read_report(each.store_id) for each in quorum.states)
        later = [each.later_commits for each in shares if each and each.later_commits]
        # A stopped store of a running cluster can be ahead, but its commits are not the last.
        if later and quorum.is_dead:
            # The notes start with a timestamp, so the greatest has the advice for all stores.
            report = structs.replace(report, notes=(*report.notes, max(later)))
        warnings = list(self._describe_store_problems(quorum))
        backup = FinishedBackup(
            backup_dir=folder.backup_dir,
            scope=scope,
            files=tuple(files),
            base=base,
            tables=TableFilter.of_recorded(settings.tables),
            request=confirmer.request if confirmer else None,
            has_schemas=settings.all.get("schemas") is not False
            and is_for_tables(scope.kind, scope.api_version, report.covered or ()),
        )
        clear = partial(folder.clear, [file.name for file in files])
        report = publish_backup(backup, report, check, [clear], self._notify)
        for warning in warnings:
            self._notify(warning)
        return report


def _keys_of(used: Iterable[StoreCheckpoint]) -> KeySet:
    return KeySet.of(KeyRange(each.record.start_key, each.record.end_key) for each in used)


def _find_reported_error(report: Report | None, region_id: int) -> tuple[str, str]:
    """Return the kind and message of the error that a store's last run reported for a Region."""
    for error in report.errors if report is not None else ():
        if error.region_id == region_id and error.kind in KINDS:
            return error.kind, error.message
    return "other", ""
