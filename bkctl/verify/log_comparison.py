"""Check a log against later backups and stores: choose them, and run the comparison on workers."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.codec.tso import IN_FLIGHT, format_ts
from bkctl.errors import CorruptionError, DamagedBackupError, StorageError, UsageError
from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.base import usable_bases
from bkctl.pitr.log.damage import LogSalvage
from bkctl.pitr.log.keys import LogKeys
from bkctl.pitr.replay.comparing.backup_pair import BackupPair, is_same_site, is_trusted
from bkctl.pitr.replay.comparing.differences import Certainty, ReplayCounts
from bkctl.process.events import Listener
from bkctl.remote.topology.backup_hosts import chain_samples
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.catalog.checks import CheckRecords, log_subject
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.latest import series_key
from bkctl.repository.catalog.listing import read_catalog
from bkctl.repository.catalog.logs.log_comparisons import Extent, read_last_comparison
from bkctl.source.gc_check import latest_pairs, stored_safe_point
from bkctl.source.model.context import RunContext
from bkctl.source.model.replica_check import ReplicaCheck
from bkctl.source.recovery_point import last_active_ts
from bkctl.source.stores import StoreSource, opened_stores
from bkctl.source.workers import LocalExecutor
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.tidb.schema.meta_reader import SchemaReader, TableInfo
from bkctl.user_data import private
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice, Notify, routine
from bkctl.verify.against.comparison_plan import (
    Against,
    Comparable,
    avoid_damage,
    check_stores,
    not_compared_message,
    place_segment,
    source_request,
)
from bkctl.verify.against.replay_findings import Judge
from bkctl.verify.against.replay_plan import (
    Replayed,
    bases_before,
    later_backups,
    open_backups,
    require_overlap,
    split_keys,
)
from bkctl.verify.against.replay_range import ReplaySpec
from bkctl.verify.against.replay_report import Handled, LogComparison
from bkctl.verify.against.segments import ComparedRange, SnapshotSpec
from bkctl.verify.files.file import Finding
from bkctl.verify.jobs.dispatcher import VerifyWorkers
from bkctl.verify.jobs.messages import JobResult, ReplayJob
from bkctl.verify.result import Verification, distinct

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.raft.stores import Stores
    from bkctl.repository.read.chain_reader import ChainReader
    from bkctl.source.workers import Workers


class LogRequest(Struct, frozen=True):
    """A log, the repository with its backups, and the means to read both.

    `store_id` limits the choice of backups to one store.
    """

    repository: StorageSpec
    log: StorageSpec
    cipher: Cipher | None
    log_keys: LogKeys
    store_id: int | None
    work_dir: Path | None
    listener: Callable[[], Listener]
    notify: Notify


class _NoPairError(UsageError):
    """No base backup exists from which the log reaches the backup or store to compare with."""


class LogComparer:
    """Checks that replaying a log backup onto a base gives the data of later backups or stores.

    The results are added to `found`, which starts as the result of verifying the log's files.

    A comparison that is skipped or cut short is added to `not_compared`, with a warning. That is a
    doubt for the verdict, unless the log only lacks the backups to compare it with.
    """

    def __init__(self, request: LogRequest, workers: VerifyWorkers, found: Verification) -> None:
        self._request, self._workers, self.found = request, workers, found
        self._is_known_damaged, self._salvage = bool(found.damages), LogSalvage()
        self._is_due = True
        self._tried: set[int] = set()
        with contextlib.ExitStack() as stack:
            self._storage = stack.enter_context(open_storage(request.repository))
            storage = stack.enter_context(open_storage(request.log))
            self._log = open_log(storage, request.log_keys).salvaging(self._salvage)
            catalog = read_catalog(self._storage, trusts_cache=True)
            self._catalog = catalog.of_store(request.store_id) if request.store_id else catalog
            self._open = stack.pop_all()

    def close(self) -> None:
        self._open.close()

    def warn(self) -> None:
        """Tell why comparisons were skipped or cut short."""
        for each in self.found.log.not_compared:
            if self.found.log.extent is Extent.INCOMPLETE:
                self._request.notify(Notice(Kind.LOG_INCOMPLETE, {"reason": each}))
            else:
                self._request.notify(each if self._is_due else routine(each))

    def with_backups(self, names: Sequence[str] | None, *, is_optional: bool) -> None:
        """Compare the replayed log backup with later backups, and add the results to `found`.

        `names` selects the backups: None means all, and an empty sequence the newest usable backup,
        with the earlier ones that runs have passed over or failed to compare.
        If no backup can be compared, a warning says so, unless the comparison `is_optional`.
        """
        usable = {each.name: each for each in later_backups(self._catalog, self._log)}
        before = self.found
        unpaired = (_NoPairError,) if is_optional or not names else ()
        for name in sorted(usable) if names is None else names or usable:
            with self._reporting(f"backup {name}"), contextlib.suppress(*unpaired):
                if name not in usable:
                    raise _NoPairError(
                        "that is not a complete transactional backup of the log's cluster that "
                        "ends within its time range"
                    )
                self._with_backup(usable[name])
            if names is not None and not names and self.found is not before:
                self._catch_up(list(usable.values()), usable[name])
                break
        is_unchanged = self.found is before
        self._note_due(usable)
        if is_unchanged and not is_optional:
            reason = (
                "the log was not compared with a later backup, because it spans no two backups of "
                "its cluster; take another backup, or compare it with the stores by --against"
            )
            self._is_due = bool(names) or not self._awaits_second_backup(list(usable.values()))
            self.found = _skipping(self.found, [reason], Extent.NO_BACKUPS)

    def _catch_up(self, usable: Sequence[BackupSummary], compared: BackupSummary) -> None:
        """Compare the backups that runs have passed over, and tell if the log is behind one."""
        log = self._log
        for each in self._passed_over(usable, compared, compared.facts.end_ts or 0).values():
            with self._reporting(f"backup {each.name}"), contextlib.suppress(_NoPairError):
                self._with_backup(each)
        ahead = (e for e in usable_bases(self._catalog, log) if e.facts.reach > log.range.end_ts)
        if newest := max(ahead, key=lambda each: each.as_of, default=None):
            note = f"the log does not reach backup {newest.name}, so they were not compared"
            self.found = self.found.adding(notes=[note])

    def _passed_over(
        self, usable: Sequence[BackupSummary], job: BackupSummary, before_ts: int
    ) -> dict[int, BackupSummary]:
        """Return the backups like `job` that are due and end before `before_ts`, by their ends.

        Those from before the first attempt are not due, nor are skipped ones that are corrupt.
        """
        subject = log_subject(self._log.cluster_id, self._log.task_start_ts)
        if (last := read_last_comparison(CheckRecords(self._storage), subject)) is None:
            return {}
        since = last.end_ts or min(last.skipped, default=before_ts)
        return {
            ts: each
            for each in reversed(usable)
            if (ts := each.facts.end_ts or 0) < before_ts
            and _is_of_job(each, job)
            and (ts > since or (ts in last.skipped and not self._catalog.chains.problem(each)))
        }

    def _note_due(self, usable: dict[str, BackupSummary]) -> None:
        """Note the backups that were tried or passed over, so that a later run makes up for any."""
        if not self._tried:
            return
        best = list(usable.values())
        due = {*self._tried, *self._passed_over(best, best[0], max(self._tried))}
        names = (e.later for e in self.found.log.comparisons if e.later and e.is_complete)
        done = {usable[name].facts.end_ts for name in names}
        self.found = self.found.with_log(due={ts: ts in done for ts in due})

    def _awaits_second_backup(self, usable: Sequence[BackupSummary]) -> bool:
        """Return whether the log spans only the newest backup, as after its start or truncation."""
        return len(usable) == 1 and all(
            each.as_of <= usable[0].as_of
            for each in self._catalog.backups
            if each.is_complete and self._log.is_of_cluster(each.facts.cluster_id or 0)
        )

    def with_stores(self, against: Against, base: str | None, known: ReplicaCheck | None) -> None:
        """Compare the replayed log backup with the stores, and add the result to `found`.

        The log is replayed onto the backup `base`, by default the newest usable backup. `known` is
        the result of comparing the stores' replicas with one another, if that was done.
        """
        with self._reporting("the stores"):
            request = self._request
            executor = against.remote or LocalExecutor(self._workers.pool, self._workers.jobs)
            context = RunContext(executor, request.listener(), lambda: False, request.notify)
            end_ts = self._log.range.end_ts
            with self._replayed(self._bases(end_ts, base), end_ts) as replayed:
                meta = replace(replayed.base.newest[1], end_version=end_ts)
            wanted = source_request(against, meta, self._workers.jobs).with_replicas(known)
            compare = partial(self._with_open_stores, against, base, meta)
            with opened_stores(wanted, context, compare) as found:
                self.found = found

    def _with_backup(self, backup: BackupSummary) -> None:
        end_ts = min(backup.facts.end_ts or 0, self._log.range.end_ts)
        if bases := bases_before(self._catalog, self._log, end_ts, backup):
            self._tried.add(backup.facts.end_ts or 0)
        with self._replayed(bases, end_ts) as replayed:
            later = open_backups(self._storage, self._catalog, backup, self._request.cipher)
            pair = BackupPair(replayed, later, is_trusted=is_trusted(self._catalog, backup))
            expected = replayed.expected(pair.tables)
            keys, judge = expected & pair.comparable, Judge(replayed, pair.tables)
            require_overlap(keys, replayed.base, f"backup {backup.name}")
            spec, certainty = self._spec(replayed, later.backups), pair.certainty(keys)
            hosts = self._hosts_reaching(replayed.base, later)
            count = self._workers.jobs if hosts is None else hosts.jobs_in(0)
            pieces = split_keys(keys, later.files, count)
            jobs = [self._job(n, spec, each, keys, certainty) for n, each in enumerate(pieces)]
            results = self._workers.run(jobs, later.newest[1], self._request.listener(), hosts)
            counts = _sum(results)
            in_neither = pair.add_definitions(counts)
            judge.note_omitted(expected | (ALL_KEYS - later.coverage.complete_keys), in_neither)
            tables = *replayed.base_tables, *replayed.tables, *pair.tables
            ids = {0, *(id for each in tables for id in each.physical_ids)}
            found = _comparison(replayed, judge, results, counts)
            is_intact = not (self._salvage.losses or any(each.log_damage for each in results))
            is_final = is_intact and found.is_complete and pair.is_conclusive
            found = replace(
                found,
                later=backup.name,
                is_confirmed=backup.facts.confirmed == 1,
                is_doubted=not pair.is_trusted,
                record=pair.record(ids, keys, counts) if is_final else None,
            )
            self.found = self._with_results(found, results)
            self._note_open_questions(found, certainty)

    def _note_open_questions(self, found: LogComparison, certainty: Certainty) -> None:
        """Add what a comparison with a backup has left open, apart from commits in flight."""
        if found.undecided and certainty.unsure:
            reason = (
                f"the log differs from backup {found.later}, which may lack writes of any age, so "
                "that is undecided; take a new backup"
            )
            self.found = _skipping(self.found, [reason], Extent.INCOMPLETE)
        if tables := found.handled.get(Handled.NOT_IN_BASE):
            reason = (
                f"tables of backup {found.later} that backup {found.base} lacks were not compared "
                f"with the log ({len(tables):,}, such as {private(tables[0])})"
            )
            self.found = self.found.adding(not_checked=[reason])

    def _hosts_reaching(self, *readers: ChainReader) -> Workers | None:
        backups = chain_samples(backup for each in readers for backup in each.chain.backups)
        request = self._request
        return self._workers.hosts_reaching(
            (request.repository, backups), (request.log, [META_NAME])
        )

    def _with_open_stores(
        self, against: Against, base: str | None, meta: BackupMeta, source: StoreSource
    ) -> Verification:
        """Compare the replayed log backup with the stores, at the latest time that both cover.

        The stores' time is estimated from file times, which are wrong for a copied store. So if the
        log turns out to have commits after the stores' last commit, the comparison is repeated at
        the timestamp of that commit.
        """
        stores = source.stores
        if not self._log.is_of_cluster(stores.ident.cluster_id):
            raise UsageError(
                f"the stores have the cluster ID {stores.ident.cluster_id}, but the log backup "
                "is of another cluster"
            )
        active_ts = min(last_active_ts(each, source.start_time) for each in stores.sources)
        found, counts = self._with_stores_at(against, base, meta, source, active_ts)
        if 0 < counts.newest_ts < min(active_ts, counts.ahead_ts + IN_FLIGHT):
            return self._with_stores_at(against, base, meta, source, counts.newest_ts)[0]
        return found

    def _with_stores_at(
        self,
        against: Against,
        base: str | None,
        meta: BackupMeta,
        source: StoreSource,
        active_ts: int,
    ) -> tuple[Verification, ReplayCounts]:
        assignment, stores = check_stores(source, meta), source.stores
        end_ts = min(self._log.range.end_ts, active_ts)
        is_collected = (against.safe_point() or stored_safe_point(stores) or 0) > end_ts
        with self._replayed(self._bases(end_ts, base), end_ts) as replayed:
            tables = ([] if is_collected else _tables_in(stores, end_ts)) or replayed.tables
            keys, judge = replayed.expected(tables), Judge(replayed, tables)
            require_overlap(keys, replayed.base, "the stores")
            certainty = replayed.certainty(active_ts - IN_FLIGHT, forgets=is_collected)
            snapshot, regions = SnapshotSpec(0, end_ts, False), stores.regions
            parts: Iterator[Comparable] = (
                Comparable(replace(part, files=_starting_in(part)), number, snapshot, trouble)
                for each in split_keys(keys, replayed.base.files, self._workers.jobs)
                for part, number, trouble in (
                    [(each, 0, "")] if regions is None else place_segment(each, regions, False)
                )
            )
            jobs: list[ReplayJob] = []
            spec, indexes, results = self._spec(replayed, ()), [], []
            for part in parts if assignment is None else avoid_damage(parts, assignment):
                store = stores.sources[part.number]
                job = self._job(len(jobs), spec, part.segment, keys, certainty)
                if job.keys and part.trouble:
                    results.append(JobResult(error=not_compared_message(part)))
                elif job.keys:
                    jobs.append(replace(job, store=(store.db_dir, store.path)))
                    indexes.append(part.number)
            if against.remote is not None:
                # The hosts that pass this check open a directory themselves, without the relay.
                self._hosts_reaching(replayed.base)
            results += self._workers.run_on_stores(
                jobs, meta, source.context.listener, against.remote, stores.sources, indexes
            )
            judge.note_omitted(keys)
            counts = _sum(results)
            if replayed.br_tables:  # Otherwise the meta keys have shown each difference.
                replayed.add_definitions(counts, tables, min(end_ts, certainty.through))
            found = _comparison(replayed, judge, results, counts)
            return self._with_results(found, results), counts

    def _bases(self, end_ts: int, name: str | None) -> list[BackupSummary]:
        found = bases_before(self._catalog, self._log, end_ts + 1, None)
        return [each for each in found if each.name == name] or found

    @contextlib.contextmanager
    def _replayed(self, bases: Sequence[BackupSummary], end_ts: int) -> Iterator[Replayed]:
        """Yield the log backup up to `end_ts`, on top of the first usable backup in `bases`.

        Raise UsageError if a restore would accept none of them, or _NoPairError if there are none.
        """
        request, problems = self._request, []
        log = self._log
        for each in bases:
            base = open_backups(self._storage, self._catalog, each, request.cipher)
            try:
                replayed = Replayed(self._storage, base, log, end_ts, request.work_dir)
            except UsageError as e:
                problems.append(str(e))
                continue
            with contextlib.closing(replayed):
                yield replayed
            return
        if problems:
            raise UsageError(problems[0])
        raise _NoPairError(
            f"no backup of its cluster ends between its start and {format_ts(end_ts)}"
        )

    def _spec(self, replayed: Replayed, later: tuple[str, ...]) -> ReplaySpec:
        request, log = self._request, replayed.log
        return ReplaySpec(
            secrets.token_hex(8),
            replayed.base.backups,
            later,
            log.start_ts,
            log.end_ts,
            request.cipher,
            request.log_keys,
            request.work_dir,
        )

    def _job(
        self, number: int, spec: ReplaySpec, part: ComparedRange, keys: KeySet, sure: Certainty
    ) -> ReplayJob:
        bounds, request = KeyRange(part.start_key, part.end_key), self._request
        own = replace(sure, unsure=sure.unsure.within(bounds))
        return ReplayJob(
            number, request.repository, request.log, spec, part, keys.within(bounds), own
        )

    def _with_results(
        self, comparison: LogComparison, results: Sequence[JobResult]
    ) -> Verification:
        """Return a copy of `self.found` with a `comparison`, and the problems in its `results`."""
        found = self.found.with_log(comparisons=(*self.found.log.comparisons, comparison))
        damages = [damage for each in results for damage in each.findings]
        if not self._is_known_damaged:
            skipped = [each.log_damage for each in results if each.log_damage]
            skipped = skipped or [each.reason for each in self._salvage.losses]
            damages += (Finding("a restore would stop", None, each) for each in skipped)
        found = found.adding(damages=damages, errors=(each.error for each in results if each.error))
        reasons = [f"some keys were not compared: {e.obstacle}" for e in results if e.obstacle]
        extent = Extent.COMPLETE if comparison.is_complete else Extent.INCOMPLETE
        return _skipping(found, reasons, extent)

    @contextlib.contextmanager
    def _reporting(self, other: str) -> Iterator[None]:
        head = f"the log was not compared with {other}"
        try:
            yield
        except UsageError as e:
            extent = Extent.NO_BACKUPS if isinstance(e, _NoPairError) else Extent.INCOMPLETE
            self.found = _skipping(self.found, [f"{head}: {e}"], extent)
        except (CorruptionError, DamagedBackupError) as e:
            found = self.found.adding(damages=[Finding(head, None, str(e))])
            self.found = found.with_log(extent=Extent.INCOMPLETE)
        except StorageError as e:
            found = self.found.adding(errors=[f"{head}: {e}"])
            self.found = found.with_log(extent=Extent.INCOMPLETE)


def _is_of_job(backup: BackupSummary, other: BackupSummary) -> bool:
    """Return whether two backups have the same data, whichever tool or key has written them."""
    is_same_scope = backup.facts.scope.is_unlimited or series_key(backup) == series_key(other)
    is_same_store = backup.facts.store_id == other.facts.store_id
    return is_same_scope and is_same_store and is_same_site(backup, other)


def _sum(results: Sequence[JobResult]) -> ReplayCounts:
    counts = ReplayCounts()
    for each in results:
        counts.add(each.replayed or ReplayCounts())
    return counts


def _comparison(
    replayed: Replayed, judge: Judge, results: Sequence[JobResult], counts: ReplayCounts
) -> LogComparison:
    """Return the findings that `judge` makes of `counts`, without the name of a later backup."""
    findings = tuple(judge.findings(counts.groups, explains=True))
    undecided = tuple(judge.findings(counts.undecided, explains=False))
    return LogComparison(
        replayed.base.backups[-1],
        None,
        replayed.log.start_ts,
        replayed.log.end_ts,
        sum(each.kvs for each in results),
        findings,
        {reason: list(names) for reason, names in judge.handled.items()},
        undecided,
        all(each.replayed is not None for each in results),
        judge.names,
    )


def _starting_in(part: ComparedRange) -> tuple[BackupFile, ...]:
    return tuple(each for each in part.files if part.start_key <= each.start_key < part.end_key)


def _skipping(found: Verification, reasons: Sequence[str], extent: Extent) -> Verification:
    """Return `found` with the `extent` of one more comparison, and the `reasons` for any rest."""
    order = Extent.INCOMPLETE, Extent.NO_BACKUPS, Extent.COMPLETE
    return found.with_log(
        not_compared=distinct(*found.log.not_compared, *reasons),
        extent=next(each for each in order if each in (found.log.extent, extent)),
    )


def _tables_in(stores: Stores, ts: int) -> list[TableInfo]:
    """Return the stores' tables at `ts`, or none if a definition is corrupt in all replicas."""
    try:
        return list(SchemaReader(partial(latest_pairs, stores.sources, ts=ts)).all_tables())
    except CorruptionError:
        return []  # The log's own tables are compared instead, and so are the corrupt keys.
