"""Verify backups: first their metadata, then their files on a pool of workers.

Verification continues after finding corruption, so that one run reports all problems. A check that
cannot be completed (the storage fails, a worker dies) is an error and never counts as a pass.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from bkctl.errors import BkctlError, CorruptionError, UsageError
from bkctl.maintain.check.file import Finding, group_files_by_range
from bkctl.maintain.check.log_backup import LogChecker
from bkctl.maintain.check.metadata import Description, check_metadata
from bkctl.maintain.compare.chain_plan import Chain, read_chain
from bkctl.maintain.compare.comparison_plan import Against as Against
from bkctl.maintain.compare.comparison_plan import (
    Comparable,
    avoid_damage,
    check_stores,
    not_compared_message,
    plan_comparison,
    source_request,
)
from bkctl.maintain.compare.difference_counts import Count, Differences, add_up, add_up_chain
from bkctl.maintain.verify.dispatcher import StoreReads, VerifyRun
from bkctl.maintain.verify.level import Level
from bkctl.maintain.verify.messages import CheckJob, CompareJob, JobResult, VerifyJob
from bkctl.maintain.verify.remote import RemoteComparisons
from bkctl.maintain.verify.subset import Subset
from bkctl.maintain.verify.worker import run_verify_job
from bkctl.process.events import Listener
from bkctl.process.pool import WorkerPool
from bkctl.repository.backup_dir.directory import BackupDir, list_backups
from bkctl.repository.backup_dir.encryption import check_key
from bkctl.repository.backupmeta.key_set import NO_KEYS, KeySet, UncoveredKeys
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.repository.backupmeta.names import META_NAME, REPORT_NAME
from bkctl.repository.catalog.chain_coverage import ChainSoFar
from bkctl.repository.catalog.listing import (
    Catalog,
    RootBackupDir,
    open_backup,
    read_catalog,
    root_name,
)
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.repository.catalog.log_backup import LogRange
from bkctl.repository.catalog.missing_files import find_backups_with_missing_files
from bkctl.repository.catalog.summary import BackupState, BackupSummary
from bkctl.repository.log.backup import find_log
from bkctl.repository.log.keys import NO_LOG_KEYS, LogKeys
from bkctl.source.dispatch.local_executor import LocalExecutor
from bkctl.source.model.context import RunContext
from bkctl.source.plan.assigned_plan import describe_repairs
from bkctl.source.stores import StoreSource, opened_stores
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.store.datadir.store_ident import has_plain_keys

if TYPE_CHECKING:
    from typing_extensions import Self

    from bkctl.cluster.stores import Stores
    from bkctl.codec.cipher import Cipher

_SHOWN_FILES = 5


class PartRead(Struct, frozen=True):
    """Records that only a subset of a backup's files was verified.

    `part` describes the subset, such as `2/7`, and `files` counts the files that were read.
    """

    part: str
    files: int


class Verification(Struct, frozen=True):
    """The result of verifying one backup.

    - `checked_bytes`: the stored bytes that were read.
    - `damages`: the corruption found.
    - `errors`: messages about checks that could not be completed.
    - `differences`: the keys that differ from a store; None if no store was compared.
    - `holes`: messages about key ranges for which the backup chain is broken.
    - `uncovered`: the keys that the backup chain never covered.
    - `part_read`: set if only a subset of the files was read.
    - `notices`: informational messages.
    - `damaged_keys`: the key ranges of the corrupt or missing SST files.
    - `damaged_tables`: the TiDB tables in those ranges, which the caller looks up.
    - `lost`, `uncertain`: the key ranges that make the backup partial.
    - `log_range`: the times that a br log backup covers.
    """

    name: str
    level: Level
    files: int
    checked_bytes: int
    damages: tuple[Finding, ...]
    errors: tuple[str, ...]
    seconds: float
    differences: Differences | None = None
    holes: tuple[str, ...] = ()
    uncovered: KeySet = NO_KEYS
    part_read: PartRead | None = None
    notices: tuple[str, ...] = ()
    damaged_keys: KeySet = NO_KEYS
    damaged_tables: tuple[str, ...] = ()
    log_range: LogRange | None = None
    lost: tuple[UncoveredKeys, ...] = ()
    uncertain: tuple[UncoveredKeys, ...] = ()

    @property
    def status(self) -> str:
        """The outcome: `damaged`, `differs` (from the store), `failed` (not finished) or `ok`."""
        if self.damages:
            return "damaged"
        if self.differences is not None and self.differences.total:
            return "differs"
        return "failed" if self.errors else "ok"

    def to_json_dict(self) -> dict[str, object]:
        """Return the JSON object of `verify --json`; keys are raw user keys in hexadecimal."""
        document: dict[str, object] = {
            "name": self.name,
            "level": self.level.value,
            "status": self.status,
            "files": self.files,
            "checked_bytes": self.checked_bytes,
            "damages": [
                {"file": damage.file, "offset": damage.offset, "what": damage.what}
                for damage in self.damages
            ],
            "seconds": self.seconds,
        }
        if self.log_range is not None:
            document |= {"start_ts": self.log_range.start_ts, "end_ts": self.log_range.end_ts}
        if self.damaged_tables:
            document["damaged_tables"] = list(self.damaged_tables)
        if self.part_read is not None:
            document["subset"] = {"part": self.part_read.part, "files": self.part_read.files}
        if self.notices:
            document["notices"] = list(self.notices)
        if self.holes:
            document["holes"] = list(self.holes)
        if self.uncovered:
            document["uncovered"] = [
                {"start_key": keys.start_key.hex().upper(), "end_key": keys.end_key.hex().upper()}
                for keys in self.uncovered.ranges
            ]
        if self.errors:
            document["errors"] = list(self.errors)
        if self.differences is not None:
            document["differences"] = self.differences.to_json_dict()
        return document


def failed_verification(name: str, level: Level, error: BkctlError) -> Verification:
    """Return the result for a backup whose verification failed with `error`."""
    return Verification(name, level, 0, 0, (), (str(error),), 0.0)


class Verifier:
    """Verifies the backups of one repository; a context manager that stops its workers on exit."""

    def __init__(
        self,
        storage: StorageSpec,
        level: Level,
        jobs: int,
        cipher: Cipher | None = None,
        *,
        allow_gaps: bool = False,
        subset: Subset | None = None,
        log_keys: LogKeys = NO_LOG_KEYS,
        work_dir: Path | None = None,
        notify: Callable[[str], None] = lambda message: None,
    ) -> None:
        """Open the repository whose backups are to be verified.

        `cipher` decrypts files, which only deep verification needs. With `allow_gaps`, gaps in a
        backup chain are reported but do not count as corruption. With `subset`, only that subset of
        each backup's files is read. `notify` receives warnings. Errors from `open_storage`
        propagate.
        """
        self._cipher, self._log_keys, self._work_dir = cipher, log_keys, work_dir
        self._allow_gaps, self._subset, self._notify = allow_gaps, subset, notify
        self._catalog: Catalog | None = None
        self._so_far: dict[str, ChainSoFar] = {}
        # Base backups whose files have already been counted.
        self._counted: dict[str, BackupSummary] = {}
        self._spec = storage
        self._level = level
        self._jobs = jobs
        self._storage = open_storage(storage)
        self._pool = WorkerPool(run_verify_job)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is None:
            self._pool.close()
        else:
            self._pool.terminate()
        self._storage.close()

    def newest(self, store_id: int | None = None) -> str:
        """Return the name of the most recently finalized backup; raise UsageError if none exists.

        `store_id` limits the choice to one store.
        """
        found = self._complete(store_id)
        logs = {each.name for each in self._read_catalog().backups if each.state is BackupState.LOG}
        return max([each for each in found if each[1] not in logs] or found)[1]

    def _read_catalog(self) -> Catalog:
        self._catalog = self._catalog or read_catalog(self._storage)
        return self._catalog

    def all_names(self, store_id: int | None = None) -> list[str]:
        """Return the sorted names of all complete backups, or of those of `store_id`."""
        return sorted(name for _, name in self._complete(store_id))

    def _complete(self, store_id: int | None) -> list[tuple[float, str]]:
        """Return the finalization time and the name of each complete backup.

        Raise UsageError if there is no such backup.
        """
        found = self._completed()
        if not found:
            raise UsageError(
                f"{self._storage.url}: the repository has no complete backup; check the URL"
            )
        if store_id is None:
            return found
        of_store = {backup.name for backup in self._read_catalog().of_store(store_id).backups}
        found = [(when, name) for when, name in found if name in of_store]
        if not found:
            raise UsageError(
                f"{self._storage.url}: the repository has no complete single-store backup of "
                f"store {store_id}; run bkctl list to see the backups"
            )
        return found

    def _completed(self) -> list[tuple[float, str]]:
        found = [
            (entry.modified, entry.name) for entry in list_backups(self._storage) if entry.complete
        ]
        if (single := self._storage.stat(META_NAME)) is not None:
            found.append((single.modified, root_name(self._storage)))
        return found

    def verify(self, name: str, listener: Listener, against: Against | None = None) -> Verification:
        """Verify the backup `name` and, if `against` specifies stores, compare it with them.

        Raise UsageError if no complete backup has this name or it cannot be verified with these
        options, and StorageError if the repository fails. Errors from opening a store propagate.
        """
        started_at = time.monotonic()
        backup_dir = open_backup(self._storage, name)
        description = check_metadata(backup_dir, schemas=True)
        meta = description.meta
        if meta is not None and meta.start_version and not meta.end_version:
            summary = self._read_catalog().chains.look_up(name)
            if summary.state is BackupState.LOG:
                if against is not None:
                    raise UsageError(
                        f"{backup_dir.where} is a br log backup, which cannot be compared with a "
                        "store. Run verify without --against"
                    )
                return self.verify_log(name)
        results: list[JobResult] = []
        differences: Differences | None = None
        part_read: PartRead | None = None
        if meta is not None:
            if self._level is Level.DEEP or against is not None or self._cipher is not None:
                check_key(backup_dir.where, backup_dir.open_file, meta.files, self._cipher)
            jobs = self._check_jobs(name, meta)
            if self._subset is not None:
                part_read = PartRead(self._subset.text, sum(len(job.files) for job in jobs))
            results += self._run(jobs, meta, listener)
            if against is not None:
                differences, compared = self._compare(
                    backup_dir, description, meta, against, listener
                )
                results += compared
        damages = [*description.findings, *(f for result in results for f in result.findings)]
        missing, holes, uncovered = self._check_chain(name)
        damages += missing
        if not self._allow_gaps:
            damages += (Finding(REPORT_NAME, None, hole) for hole in holes)
        damaged_files = {damage.file for damage in damages}
        files = () if meta is None else meta.files
        return Verification(
            name=name,
            level=self._level,
            files=len(files),
            checked_bytes=sum(result.checked_bytes for result in results),
            # The size check, the content check and the comparison may report the same finding.
            damages=tuple(dict.fromkeys(damages)),
            errors=tuple(dict.fromkeys(result.error for result in results if result.error)),
            seconds=round(time.monotonic() - started_at, 3),
            differences=differences,
            holes=holes,
            uncovered=uncovered,
            part_read=part_read,
            notices=_extra_files_notice(description.extra_files),
            damaged_keys=KeySet.of(file.keys for file in files if file.name in damaged_files),
            lost=() if description.report is None else description.report.lost,
            uncertain=() if description.report is None else description.report.uncertain,
        )

    def verify_log(self, name: str | None = None) -> Verification:
        """Verify the br log backup `name`, or by default the one at the storage URL itself.

        Raise UsageError if it is not a log backup, or if its key is needed and missing or wrong.
        """
        started_at, level, subset = time.monotonic(), self._level, self._subset
        backup_dir = find_log(self._storage) if name is None else open_backup(self._storage, name)
        checked = LogChecker(
            self._storage,
            backup_dir,
            self._log_keys,
            lambda path: level is not Level.SIZE and (subset is None or subset.has(path)),
            deep=level is Level.DEEP,
            joins=level is Level.DEEP and subset is None,
            work_dir=self._work_dir,
        ).run()
        return Verification(
            backup_dir.name,
            level,
            checked.files,
            checked.checked_bytes,
            tuple(checked.findings),
            (),
            round(time.monotonic() - started_at, 3),
            part_read=None if subset is None else PartRead(subset.text, checked.files_read),
            notices=tuple(checked.notices),
            log_range=checked.range,
        )

    def _check_chain(self, name: str) -> tuple[list[Finding], tuple[str, ...], KeySet]:
        """Check that the backups on which an incremental backup builds exist and cover its keys.

        Return (missing or corrupt base backups, messages about gaps in the chain, keys that no
        backup of the chain covered).

        A missing base is not reported if the backup was taken with explicit timestamps and names no
        base. Nor is it reported if the storage URL points directly at a single br backup.
        """
        chains = self._read_catalog().chains
        backup = chains.look_up(name)
        try:
            chain = chains.chain_of(backup)
        except UsageError as e:
            why = str(e).removeprefix(f"{self._storage.url}: ")
            is_alone = isinstance(open_backup(self._storage, name), RootBackupDir)
            needs_base = backup.facts.base or (backup.facts.br_tables and not is_alone)
            return [Finding(META_NAME, None, why)] if needs_base else [], (), NO_KEYS
        missing = list(self._missing(chain[:-1]))
        try:
            coverage = self._coverage(chain)
        except (CorruptionError, UsageError):
            return missing, (), NO_KEYS  # another backup of the chain is corrupt
        return missing, tuple(map(str, coverage.holes)), coverage.uncovered

    def _missing(self, below: Sequence[BackupSummary]) -> Iterator[Finding]:
        """Yield a finding for each of these base backups that is corrupt or has missing files."""
        new = [each for each in below if each.name not in self._counted]
        incomplete = find_backups_with_missing_files(
            self._storage, [each for each in new if each.is_complete]
        )
        self._counted |= {each.name: incomplete.get(each.name, each) for each in new}
        for each in below:
            if not (found := self._counted[each.name]).is_complete:
                yield Finding(
                    META_NAME, None, f"its base backup {found.name} is not usable: {found.remark}"
                )

    def _coverage(self, chain: Sequence[BackupSummary]) -> ChainSoFar:
        """Return the key ranges that a backup chain covers, reusing cached results."""
        known = sum(each.name in self._so_far for each in chain)
        so_far = self._so_far[chain[known - 1].name] if known else ChainSoFar()
        for link in load_chain(self._storage, chain[known:]).links:
            so_far = self._so_far[link.name] = so_far.with_link(link)
        return so_far

    def _check_jobs(self, name: str, meta: BackupMeta) -> list[CheckJob]:
        if self._level is Level.SIZE:
            return []
        deep = self._level is Level.DEEP
        pairs = group_files_by_range(meta.files, meta.is_raw_kv)
        if self._subset is not None:
            pairs = self._subset.of(name, pairs)
        return [
            CheckJob(
                number,
                self._spec,
                name,
                meta.is_raw_kv,
                deep,
                files,
                self._cipher,
                meta.api_version,
            )
            for number, files in enumerate(pairs)
        ]

    def _compare(
        self,
        backup_dir: BackupDir,
        description: Description,
        meta: BackupMeta,
        against: Against,
        listener: Listener,
    ) -> tuple[Differences, list[JobResult]]:
        chain, why_alone = self._chain(backup_dir.name, meta, against)

        def compare(source: StoreSource) -> list[JobResult]:
            assignment, stores = check_stores(source, meta), source.stores
            parts = plan_comparison(stores, against, backup_dir, meta, description, chain)
            if assignment is not None:
                for message in describe_repairs(assignment):
                    self._notify(message)
                parts = avoid_damage(parts, assignment)
            return self._compare_parts(parts, stores, backup_dir, meta, against, listener)

        # Only the stores are opened by a local executor; the verifier's own workers read them.
        executor = against.remote or LocalExecutor(self._pool, self._jobs)
        context = RunContext(executor, listener, lambda: False, self._notify)
        # A comparison stores nothing, so the source may repeat all of it if a host is lost.
        with opened_stores(source_request(against, meta, self._jobs), context, compare) as results:
            found = add_up(Count(result.differing, result.differences) for result in results)
        if chain is None:
            return replace(found, alone=why_alone), results
        counted = [result.causes for result in results]
        return add_up_chain(found, counted, chain.is_collected), results

    def _compare_parts(
        self,
        parts: Iterable[Comparable],
        stores: Stores,
        backup_dir: BackupDir,
        meta: BackupMeta,
        against: Against,
        listener: Listener,
    ) -> list[JobResult]:
        jobs: list[CompareJob] = []
        store_indexes: list[int] = []
        not_compared: list[JobResult] = []
        for part in parts:
            if part.trouble:
                not_compared.append(JobResult(error=not_compared_message(part)))
                continue
            source = stores.sources[part.number]
            store_indexes.append(part.number)
            jobs.append(
                CompareJob(
                    len(jobs),
                    self._spec,
                    backup_dir.name,
                    source.db_dir,
                    source.path,
                    part.snapshot,
                    part.segment,
                    self._cipher,
                )
            )
        reads = StoreReads(stores.sources, jobs, store_indexes, _has_plain_keys(meta))
        if against.remote is None:
            # A worker keeps one store open, so run the jobs store by store.
            by_store = sorted(jobs, key=lambda job: store_indexes[job.number])
            return self._run(by_store, meta, listener, reads) + not_compared
        hosts = RemoteComparisons(against.remote, stores.sources, store_indexes)
        return VerifyRun(hosts, jobs, _has_plain_keys(meta), listener, reads).run() + not_compared

    def _chain(self, name: str, meta: BackupMeta, against: Against) -> tuple[Chain | None, str]:
        """Load the backup chain of an incremental backup, in order to compare it with a store.

        Return (chain, "") on success, (None, reason) if the chain cannot be read, and (None, "")
        for a full backup.
        """
        if not meta.start_version:
            return None, ""
        chains = self._read_catalog().chains
        try:
            summaries = chains.chain_of(chains.look_up(name))
            return read_chain(self._storage, summaries, self._cipher, against.safe_point), ""
        except (CorruptionError, UsageError) as e:
            return None, str(e)

    def _run(
        self,
        jobs: Sequence[VerifyJob],
        meta: BackupMeta,
        listener: Listener,
        reads: StoreReads | None = None,
    ) -> list[JobResult]:
        if not jobs:
            return []
        self._pool.adjust_with(max(1, min(self._jobs, len(jobs))))
        return VerifyRun(self._pool, jobs, _has_plain_keys(meta), listener, reads).run()


def _extra_files_notice(names: Sequence[str]) -> tuple[str, ...]:
    if not names:
        return ()
    more = f" and {len(names) - _SHOWN_FILES:,} more" if len(names) > _SHOWN_FILES else ""
    return (
        "these files are not part of the backup and were ignored: "
        f"{', '.join(names[:_SHOWN_FILES])}{more}",
    )


def _has_plain_keys(meta: BackupMeta) -> bool:
    return has_plain_keys(meta.is_raw_kv, meta.api_version)
