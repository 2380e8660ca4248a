"""Verify backups: first their metadata, then their files on a pool of workers.

Verification continues after finding corruption, so that one run reports all problems. A check that
cannot be completed (the storage fails, a worker dies) is an error and never counts as a pass.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import CorruptionError, StorageError, UsageError, seen_from
from bkctl.keys import NO_KEYS, KeySet
from bkctl.pitr.log.backup import LogBackup, find_log, read_log_meta
from bkctl.pitr.log.base import usable_bases
from bkctl.pitr.log.keys import NO_LOG_KEYS, LogKeys
from bkctl.pitr.replay.evidence.missing_stores import BaseStores
from bkctl.process.events import Listener
from bkctl.remote.topology.backup_hosts import sample_objects
from bkctl.repository.backup_dir.directory import BackupDir, list_backups
from bkctl.repository.backup_dir.encryption import check_key
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.backupmeta.meta import BackupMeta
from bkctl.repository.backupmeta.names import META_NAME, REPORT_NAME
from bkctl.repository.catalog.adoption import adopt
from bkctl.repository.catalog.checks import (
    FAILS_WITH_KEY,
    KEY_LEVEL,
    NOT_RECORDED,
    CheckRecords,
    FindingKind,
    OpenFinding,
    log_subject,
)
from bkctl.repository.catalog.entries.adoption_id import adoption_id
from bkctl.repository.catalog.entries.summarize import summarize
from bkctl.repository.catalog.entries.summary import BackupState, BackupSummary
from bkctl.repository.catalog.latest import series_key
from bkctl.repository.catalog.listing import (
    Catalog,
    RootBackupDir,
    open_backup,
    read_catalog,
    root_name,
)
from bkctl.repository.catalog.loaded_chain import LoadedBackup, load_backup
from bkctl.repository.catalog.logs.log_entries import unknown_entry_warnings
from bkctl.repository.catalog.restorability.restore_checks import RestoreChecks, missing_data
from bkctl.repository.read.gate import catalog_of, objections
from bkctl.storage.base import UnreadableFileError
from bkctl.storage.url import StorageSpec, open_storage
from bkctl.storage.wrapping import WrappedStorage
from bkctl.store.datadir.store_ident import has_plain_keys
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice, Notify, routine
from bkctl.verify.against.chain_plan import ComparedChain, read_chain
from bkctl.verify.against.comparison_plan import Against
from bkctl.verify.files.file import WRONG_HASH, Finding, group_files_by_range
from bkctl.verify.files.log_backup import LogChecker
from bkctl.verify.files.metadata import CheckedMetadata, check_metadata
from bkctl.verify.files.subset import Subset
from bkctl.verify.jobs.dispatcher import VerifyWorkers
from bkctl.verify.jobs.messages import CheckJob, JobResult
from bkctl.verify.level import Level
from bkctl.verify.records import record_backup, record_comparisons, record_files
from bkctl.verify.result import (
    CheckError,
    LogResult,
    MissingKeys,
    PartRead,
    Verification,
    distinct,
    unusable_base,
)
from bkctl.verify.store_comparison import StoreComparison

if TYPE_CHECKING:
    from typing import Self

    from bkctl.codec.encryption.cipher import Cipher

_SHOWN_FILES = 5
_NO_LOG_KEY = (
    "the log is encrypted, so it was not searched for signs of lost files; specify "
    "--log.crypter.key-file or --log.master-key"
)
_FOUND_BY_HASHING = (WRONG_HASH, UnreadableFileError.FINDING)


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
        adopts: bool = False,
        subset: Subset | None = None,
        log_keys: LogKeys = NO_LOG_KEYS,
        work_dir: Path | None = None,
        notify: Notify = lambda message: None,
    ) -> None:
        """Open the repository whose backups are to be verified.

        `cipher` decrypts files, which only deep verification needs. With `allow_gaps`, gaps in a
        backup chain are reported but do not count as corruption. With `subset`, only that subset of
        each backup's files is read. If the run `adopts` backups, it passes each result to `adopt`.
        `notify` receives warnings and notices. Errors from `open_storage` propagate.
        """
        self._cipher, self._log_keys, self._work_dir = cipher, log_keys, work_dir
        self._allow_gaps, self._subset, self._notify = allow_gaps, subset, notify
        self._spec, self._adopts = storage, adopts
        self._objections: dict[str, list[Notice]] = {}
        self._opened_with_key: set[str] = set()
        self._level = level
        self._storage = open_storage(storage)
        self.workers, self._records = VerifyWorkers(jobs), CheckRecords(self._storage)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is None:
            self.workers.pool.close()
        else:
            self.workers.pool.terminate()
        self._storage.close()

    @cached_property
    def catalog(self) -> Catalog:
        """The repository's backups and findings, as they were before the first verification."""
        return read_catalog(self._storage, trusts_cache=True)

    @cached_property
    def _checks(self) -> RestoreChecks:
        return RestoreChecks(self._storage, self.catalog)

    def was_removed(self, name: str) -> bool:
        """Return whether a backup was published when this run began, and has been deleted since."""
        was_there = any(e.name == name and e.is_complete for e in self.catalog.backups)
        return was_there and not open_backup(self._storage, name).is_complete()

    def newest(self, store_id: int | None = None, *, of_each_chain: bool = False) -> list[str]:
        """Return the names of the newest backups, starting with the choice of `restore latest`.

        The list also has any later backup of the same data that is corrupt or partial, and, with
        `of_each_chain` or if `latest` is ambiguous, the newest backups of other data. `store_id`
        limits the choice to one store. Raise UsageError if there is no backup.
        """
        chains = self.catalog.chains
        chains.require_readable(store_id)
        series = sorted(chains.series(store_id), key=lambda own: -max(e.created for e in own))
        if not series:
            return [max(self._complete(store_id))[1]]
        try:
            found = [chains.select(store_id=store_id)]
        except (UsageError, CorruptionError, StorageError):
            found, of_each_chain = [], True
        for backups in series:
            last = max(backups, key=lambda each: (each.as_of, each.is_whole))
            if of_each_chain or not last.facts.mode or series_key(last) == series_key(found[0]):
                latest = chains.latest_of(backups) or last
                found += [latest, last] if last.as_of > latest.as_of else [latest]
        return list(dict.fromkeys(each.name for each in found))

    def record(self, found: Verification, log: StorageSpec | None = None) -> None:
        """Record the verification of a backup, or of the log backup at `log`, in the repository."""
        records, before = self._records, tuple[OpenFinding, ...]()
        try:
            if log is not None and found.log.times is not None:
                with open_storage(log) as storage:
                    meta = read_log_meta(find_log(storage))
                subject = log_subject(meta.cluster_id, meta.start_version)
                record_files(records, subject, before := records.findings(subject), found)
                record_comparisons(records, self.catalog, found)
            for backup in self.catalog.backups if log is None else ():
                if backup.name == found.name and backup.is_complete:
                    before = backup.findings
                    record_backup(records, backup, found)
                    if backup.name in self._opened_with_key and not found.errors:
                        again = [each for each in found.to_record if each.needs_key]
                        records.update(backup.subject, again, [e for e in before if e.needs_key])
                elif backup.name == found.name and found.to_record:
                    # Commands without the key read less metadata, and may see no damage.
                    public = self._summary_without_key(backup.name)
                    if public.is_complete:
                        records.update(public.subject, found.to_record)
        except StorageError as e:
            # Verifying a read-only repository is ordinary, as long as there is nothing to pass on.
            message = f"{found.name}: {NOT_RECORDED}: {e}"
            self._notify(message if before or found.status != "ok" else routine(message))

    def _summary_without_key(self, name: str) -> BackupSummary:
        """Return a backup as the commands without the key see it."""
        keyless = WrappedStorage(self._storage)
        keyless.meta_cipher = None
        return summarize(keyless, open_backup(keyless, name))

    def adopt(self, found: Verification) -> Verification:
        """Adopt a backup that has passed its verification, and return a result that says so."""
        if not found.adoption_id or found.status != "ok":
            return found
        adopt(self._storage, self.catalog.chains.look_up(found.name).subject, found.adoption_id)
        return found.adding(notes=["the backup is now adopted"])

    def nested_logs(self) -> set[str]:
        """Return the names of the br log backups in the repository's directories."""
        logs = (each.name for each in self.catalog.backups if each.state is BackupState.LOG)
        return {e for e in logs if not isinstance(open_backup(self._storage, e), RootBackupDir)}

    def all_names(self, store_id: int | None = None) -> list[str]:
        """Return the sorted names of all complete backups, or of those of `store_id`.

        Backups that the storage refuses are left out, unless there are no others.
        """
        names = sorted(name for _, name in self._complete(store_id))
        skipped = {
            e.name
            for e in self.catalog.backups
            if e.state is BackupState.UNREADABLE and not e.is_failing
        }
        return [name for name in names if name not in skipped] or names

    def _complete(self, store_id: int | None) -> list[tuple[float, str]]:
        """Return the publication time and the name of each complete backup.

        Raise UsageError if there is no such backup.
        """
        found = [(e.modified, e.name) for e in list_backups(self._storage) if e.complete]
        if (single := self._storage.stat(META_NAME)) is not None:
            found.append((single.modified, root_name(self._storage)))
        if not found:
            raise UsageError(
                f"{self._storage.url}: the repository has no complete backup; check the URL"
            )
        if store_id is None:
            return found
        of_store = {backup.name for backup in self.catalog.of_store(store_id).backups}
        found = [(when, name) for when, name in found if name in of_store]
        if not found:
            raise UsageError(
                f"{self._storage.url}: the repository has no complete single-store backup of "
                f"store {store_id}; run bkctl list to see the backups"
            )
        return found

    def verify(
        self,
        name: str,
        listener: Listener,
        against: Against | None = None,
        *,
        needs_key: bool = True,
    ) -> Verification:
        """Verify the backup `name` and, if `against` specifies stores, compare it with them.

        Unless it `needs_key`, a backup with another encryption key is checked by its hashes.

        Raise UsageError if no complete backup has this name or it cannot be verified with these
        options, and StorageError if the repository fails. Errors from opening a store propagate.
        """
        started_at = time.monotonic()
        backup_dir = open_backup(self._storage, name)
        has_other_key = not needs_key and self._cipher is not None and self._has_other_key(name)
        if has_other_key:
            backup_dir = backup_dir.without_key()
        description = check_metadata(backup_dir, schemas=True)
        meta = description.meta
        may_be_log = meta is not None and meta.start_version and not meta.end_version
        if may_be_log and self.catalog.chains.look_up(name).state is BackupState.LOG:
            if against is not None and isinstance(backup_dir, RootBackupDir):
                raise UsageError(
                    f"{backup_dir.where} is a br log backup, which cannot be compared with a store "
                    "without a base backup. Specify it with --log, and the backups with --storage"
                )
            return self.verify_log(name, self)
        notes = _extra_files_note(description.extra_files)
        found = Verification(name, self._level, notes=notes).adding(damages=description.findings)
        own, own_id = self._without_hmac(backup_dir, description)
        has_key = self._cipher is not None and not has_other_key
        corrupt = _to_record(description.findings, Level.SIZE)
        if meta is not None:
            try:
                if has_other_key:
                    raise UsageError(f"{backup_dir.where} is encrypted with another key")
                if found.level is Level.DEEP or against is not None or self._cipher is not None:
                    check_key(backup_dir.where, backup_dir.open_file, meta.files, self._cipher)
            except UsageError as e:
                if needs_key:
                    raise
                level = Level.SHA256 if found.level is Level.DEEP else found.level
                found = replace(found, level=level)
                found = found.adding(notes=[f"its records were not checked: {e}"])
                own_id, has_key = "", False
            found, in_files = self._with_files(found, backup_dir, meta, listener)
            corrupt = _to_record(in_files, found.level) | corrupt
            if against is not None:
                compared = StoreComparison(
                    self._spec, self.workers, against, listener, self._cipher, self._notify
                ).run(backup_dir, description, meta, *self._chain(name, meta, against))
                found = replace(found, differences=compared.differences, replicas=compared.replicas)
                found = _with_jobs(found, compared.results)
        bad_bases, missing = self._check_chain(name)
        forgeries = self._check_adoption(name, own, will_adopt=bool(own_id))
        damages = bad_bases + (forgeries or self._check_plaintext(name, meta))
        keyed = self._findings_of_key(backup_dir, description, has_key=has_key)
        damages += (Finding(each.file, None, FAILS_WITH_KEY) for each in keyed if not has_key)
        damages += (Finding(REPORT_NAME, None, e) for e in missing.holes if not self._allow_gaps)
        found = found.adding(damages=damages)
        is_whole = not (bad_bases or missing.holes or missing.uncovered)
        if is_whole and (note := missing_data(self.catalog.chains.look_up(name))):
            found = found.adding(notes=[note])
        if (report := description.report) is not None:
            missing = replace(missing, lost=report.lost, uncertain=report.uncertain)
        files, damaged = () if meta is None else meta.files, {each.file for each in found.damages}
        return replace(
            found,
            files=len(files),
            seconds=round(time.monotonic() - started_at, 3),
            damaged_keys=KeySet.of(file.keys for file in files if file.name in damaged),
            missing=missing,
            to_record=(*corrupt.values(), *keyed),
            unusable_bases=frozenset(each.name for each in self._unusable_bases(name)),
            adoption_id=own_id,
        )

    def verify_log(
        self, name: str | None = None, repository: Verifier | None = None
    ) -> Verification:
        """Verify the br log backup `name`, or by default the one at the storage URL itself.

        `repository` remembers the log's files, and has the backups that it is compared with.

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
            records=None if repository is None else repository._records,
            unchecked_after=partial(_last_base_end, repository),
            last_base=partial(_last_base, repository),
            allows_gaps=self._allow_gaps,
        ).run()
        if checked.overruled is not None:
            self._notify(Notice(Kind.LOG_SIGN, {"sign": f"{backup_dir.name}: {checked.overruled}"}))
        if checked.unrecorded:
            what = "the names of its files cannot be recorded, so a later loss can go unnoticed"
            self._notify(routine(f"{backup_dir.name}: {what}: {checked.unrecorded}"))
        corrupt = _to_record(checked.findings, level) | _to_record(checked.vanished, Level.SIZE)
        corrupt |= _to_record(checked.signs, Level.SIZE if level is Level.SIZE else Level.SHA256)
        for warning in unknown_entry_warnings(self._storage, backup_dir):
            self._notify(warning)
        lacks_key = checked.lacks_key and subset is None  # A subset shows no signs with the key.
        return Verification(
            backup_dir.name,
            level,
            checked.files,
            checked.checked_bytes,
            seconds=round(time.monotonic() - started_at, 3),
            part_read=None if subset is None else PartRead(subset.text, checked.files_read),
            damages=tuple(checked.findings),
            not_checked=(_NO_LOG_KEY,) if lacks_key else (),
            notes=tuple(checked.notices),
            log=LogResult(checked.range, lacks_key, checked.overruled is not None),
            to_record=tuple(corrupt.values()),
        )

    def _has_other_key(self, name: str) -> bool:
        """Return whether it is credible that the backup `name` was taken with another key.

        Anybody can make a backup look so. It must name that key, and must not lie between two
        backups of the same data with one key, as no rotation does.
        """
        backups = self.catalog.backups
        own = next((e for e in backups if e.name == name and e.facts.trust is Trust.PUBLIC), None)
        if own is None or not own.facts.key_check:
            return False
        opened = [each for each in backups if each.facts.trust is Trust.AUTHENTICATED]
        if own.facts.series and any(each.facts.series == own.facts.series for each in opened):
            return False  # That ID is derived from the key.
        peers = [each for each in opened if series_key(each) == series_key(own)]
        earlier = {each.facts.key_check for each in peers if each.as_of < own.as_of}
        return earlier.isdisjoint(each.facts.key_check for each in peers if each.as_of > own.as_of)

    def _findings_of_key(
        self, backup_dir: BackupDir, checked: CheckedMetadata, *, has_key: bool
    ) -> list[OpenFinding]:
        """Return a finding if the key shows damage to metadata that passes a check without it.

        Unless this run `has_key` of the backup, return what an earlier run has recorded.
        """
        if not has_key:
            return [e for e in self.catalog.chains.look_up(backup_dir.name).findings if e.needs_key]
        self._opened_with_key.add(backup_dir.name)
        files = [each.file for each in checked.findings]
        if files and backup_dir.is_marked():
            public = check_metadata(backup_dir.without_key(), schemas=True)
            seen = {each.file for each in public.findings}
            files = [each for each in files if each not in seen and public.meta is not None]
        else:
            objected = {each.kind for each in self._objections.get(backup_dir.name, ())}
            files = [META_NAME] if Kind.CHANGED_SINCE_ADOPTION in objected else []
        return [
            OpenFinding(FindingKind.FILES, f"{e}: {FAILS_WITH_KEY}", time.time(), e, KEY_LEVEL)
            for e in files[:1]
        ]

    def _check_chain(self, name: str) -> tuple[list[Finding], MissingKeys]:
        """Check that the backups on which an incremental backup builds exist and cover its keys.

        Return (missing, corrupt or unfit base backups, the keys that the chain lacks).

        A missing base is not reported if the backup was taken with explicit timestamps and names no
        base. Nor is it reported if the storage URL points directly at a single br backup.
        """
        chains = self.catalog.chains
        backup = chains.look_up(name)
        try:
            chain = chains.chain_of(backup)
        except UsageError as e:
            why = seen_from(e, self._storage.url)
            is_alone = isinstance(open_backup(self._storage, name), RootBackupDir)
            needs_base = backup.facts.base or (backup.facts.br_tables and not is_alone)
            return [Finding(META_NAME, None, why)] if needs_base else [], MissingKeys()
        findings = [unusable_base(each.name, each.remark) for each in self._unusable_bases(name)]
        if problem := chains.base_problem(backup):
            findings.append(Finding(META_NAME, None, problem))
        try:
            self._checks.coverage(chain[:-1])
        except (CorruptionError, UsageError) as e:
            # A base with a corrupt report, or with a cached summary, is listed as complete.
            why = f"its base backup is not usable: {seen_from(e, self._storage.url)}"
            return findings or [Finding(META_NAME, None, why)], MissingKeys()
        try:
            coverage = self._checks.coverage(chain)
        except (CorruptionError, UsageError):
            return findings, MissingKeys()  # The check of its own metadata reports that.
        excluded = NO_KEYS if coverage.last is None else coverage.last.excluded
        return findings, MissingKeys(tuple(map(str, coverage.holes)), coverage.uncovered - excluded)

    def _unusable_bases(self, name: str) -> list[BackupSummary]:
        """Return the base backups of `name` whose metadata or listing shows damage."""
        chains = self.catalog.chains
        if chains.is_orphan(backup := chains.look_up(name)):
            return []
        bases = chains.chain_of(backup)[:-1]
        checked = self._checks.with_files(bases).chains
        return [each for base in bases if not (each := checked.look_up(base.name)).is_complete]

    def _without_hmac(
        self, backup_dir: BackupDir, checked: CheckedMetadata
    ) -> tuple[LoadedBackup | None, str]:
        """Return a backup if there is a key but no HMAC, and its ID if this run adopts backups."""
        stored = checked.stored
        if stored is None or stored.trust is not Trust.UNAUTHENTICATED or self._cipher is None:
            return None, ""
        if self._adopts and isinstance(backup_dir, RootBackupDir):
            raise UsageError(
                f"{self._storage.url}: cannot adopt a backup at its own URL; specify the URL of "
                "its repository, and its name"
            )
        own_id = adoption_id(backup_dir, stored.sha256) if self._adopts else ""
        return LoadedBackup(backup_dir, stored, checked.report), own_id

    def _check_adoption(
        self, name: str, own: LoadedBackup | None, *, will_adopt: bool
    ) -> list[Finding]:
        """Tell of unadopted backups in the chain of `name`, and return the forged ones as damage.

        `own` is that backup, if it has no HMAC and there is a key.
        """

        def judge(backup: LoadedBackup) -> None:
            adoptions = catalog_of(self._spec, backup, self.catalog, is_needed=True).adoptions
            adoptions.is_required |= self._adopts
            self._objections[backup.name] = list(objections([backup], adoptions))

        if own is not None:
            judge(own)
        chains, damages = self.catalog.chains, []
        for each in chains.ancestry(chains.look_up(name)):
            if each.is_unadopted and each.name not in self._objections:
                with suppress(CorruptionError, UsageError):  # `_check_chain` reports it.
                    judge(load_backup(open_backup(self._storage, each.name)))
            for found in self._objections.get(each.name, ()):
                if found.kind is not Kind.NOT_ADOPTED:
                    damages.append(Finding(META_NAME, None, str(found)))
                elif not (will_adopt if each.name == name else self._adopts):
                    self._notify(found)
        return damages

    def _check_plaintext(self, name: str, meta: BackupMeta | None) -> list[Finding]:
        """Warn of plaintext in the chain of `name` if there is a key, or return it as damage."""
        chains = self.catalog.chains
        chain = list(chains.ancestry(chains.look_up(name)))[::-1]
        is_plain = meta is not None and not all(file.cipher_iv for file in meta.files)
        refusal, warning = self._checks.plaintext(chain, self._cipher, name if is_plain else "")
        # Otherwise the key is in use, and its first backup has adopted the plaintext ones.
        if warning and not self.catalog.adoptions.is_required:
            self._notify(warning)
        return [Finding(META_NAME, None, refusal)] if refusal else []

    def _with_files(
        self, found: Verification, backup_dir: BackupDir, meta: BackupMeta, listener: Listener
    ) -> tuple[Verification, list[Finding]]:
        """Read the backup's files at the level of `found`; return the result, and their damages."""
        name, is_raw, deep = found.name, meta.is_raw_kv, found.level is Level.DEEP
        groups = [] if found.level is Level.SIZE else group_files_by_range(meta.files, is_raw)
        if self._subset is not None:
            groups = self._subset.of(name, groups)
            read = frozenset(file.name for files in groups for file in files)
            found = replace(found, part_read=PartRead(self._subset.text, len(read), read))
        jobs = [
            CheckJob(number, self._spec, name, is_raw, deep, files, self._cipher, meta.api_version)
            for number, files in enumerate(groups)
        ]
        samples = self._spec, sample_objects(backup_dir, meta.files)
        hosts = self.workers.hosts_reaching(samples) if jobs else None
        results = self.workers.run(jobs, meta, listener, hosts=hosts)
        return _with_jobs(found, results), [damage for e in results for damage in e.findings]

    def _chain(
        self, name: str, meta: BackupMeta, against: Against
    ) -> tuple[ComparedChain | None, str]:
        """Load the chain of a backup, in order to compare it with a store.

        Return (chain, "") on success, and (None, reason) if the chain cannot be read. A full backup
        then needs no reason, and one of RawKV data without timestamps needs no chain.
        """
        if not meta.start_version and has_plain_keys(meta.is_raw_kv, meta.api_version):
            return None, ""
        chains = self.catalog.chains
        try:
            summaries = chains.chain_of(chains.look_up(name))
            return read_chain(self._storage, summaries, self._cipher), ""
        except (CorruptionError, UsageError) as e:
            return None, str(e) if meta.start_version else ""


def _with_jobs(found: Verification, results: Sequence[JobResult]) -> Verification:
    """Return `found` with what the workers have read and found."""
    errors = (CheckError(each.error, each.is_denied) for each in results if each.error)
    return replace(
        found.adding(damages=(damage for each in results for damage in each.findings)),
        errors=distinct(*found.errors, *errors),
        checked_bytes=found.checked_bytes + sum(each.checked_bytes for each in results),
    )


def _last_base_end(repository: Verifier | None, log: LogBackup) -> int:
    """Return the time after which no backup of all data can be compared with `log`."""
    bases = [] if repository is None else usable_bases(repository.catalog, log)
    ends = (each.facts.end_ts or 0 for each in bases if each.facts.scope.is_unlimited)
    return max((ts for ts in ends if ts <= log.range.end_ts), default=log.range.start_ts)


def _last_base(repository: Verifier | None, log: LogBackup) -> BaseStores | None:
    """Return the newest backup that `log` continues."""
    if repository is None:
        return None
    bases = (
        BaseStores(open_backup(repository._storage, each.name), end_ts, each.facts.sequences)
        for each in usable_bases(repository.catalog, log)
        if (end_ts := each.facts.end_ts or 0) < log.range.end_ts
    )
    return max(bases, key=lambda each: each.end_ts, default=None)


def _to_record(findings: Sequence[Finding], level: Level) -> dict[str, OpenFinding]:
    """Return one finding for each corrupt file that a verification at `level` has found."""
    by_file: dict[str, OpenFinding] = {}
    for each in sorted(findings, key=lambda each: each.what not in _FOUND_BY_HASHING):
        lowest = Level.SHA256 if level is Level.DEEP and each.what in _FOUND_BY_HASHING else level
        # The description of an invalid record can quote a key, even of an encrypted backup.
        message = f"{each.file}: has invalid records" if lowest is Level.DEEP else str(each)
        found = OpenFinding(FindingKind.FILES, message, time.time(), each.file, lowest.value)
        by_file.setdefault(each.file, found)
    return by_file


def _extra_files_note(names: Sequence[str]) -> tuple[str, ...]:
    if not names:
        return ()
    more = f" and {len(names) - _SHOWN_FILES:,} more" if len(names) > _SHOWN_FILES else ""
    return (
        "these files are not part of the backup and were ignored: "
        f"{', '.join(names[:_SHOWN_FILES])}{more}",
    )
