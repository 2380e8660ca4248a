"""Determine to which times a repository can restore, from metadata and verification results."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import Enum

from msgspec import Struct

from bkctl.codec.tso import physical_ms
from bkctl.repository.catalog.chain import Chains
from bkctl.repository.catalog.checks import CheckRecords, FindingKind, OpenFinding, replicas_subject
from bkctl.repository.catalog.latest import replaced_clusters
from bkctl.repository.catalog.listing import Catalog
from bkctl.repository.catalog.log_backup import LogRange
from bkctl.repository.catalog.missing_files import with_file_check
from bkctl.repository.catalog.summary import BackupState, BackupSummary
from bkctl.storage.base import Storage, read_many

_LEVELS = ("size", "sha256", "deep", "rows")


class Condition(str, Enum):
    """The overall health of a backup chain or a log backup."""

    OK = "ok"
    DAMAGED = "damaged"
    """The newest backup cannot be restored."""
    INCONSISTENT = "inconsistent"
    """The files are valid, but a check has found wrong data."""
    STALE = "stale"
    ARCHIVED = "archived"
    """No further backups are expected, because the cluster was replaced or the backup is pinned."""


class Verified(Struct, frozen=True):
    """A successful verification of the backup `name` and of the backups that it depends on.

    `level` says how thorough it was, such as `sha256`. `at` is the Unix time of the oldest result.
    """

    name: str
    level: str
    at: float


class Problem(Struct, frozen=True):
    """A problem that a verification found in `backup`, or in the cluster if no backup is named.

    `is_current` is False if the problem affects only restores to an earlier time.
    """

    backup: str
    finding: OpenFinding
    is_current: bool


class ChainHealth(Struct, frozen=True):
    """The health of a series of backups that cover the same data.

    - `newest`: the backup that a restore is expected to take.
    - `restorable`: the complete backups without known damage, oldest first.
    - `chain`: the latest restorable backup and its base backups, in restore order.
    - `age`: the seconds since that chain's end, or None if nothing is restorable.
    """

    condition: Condition
    newest: BackupSummary
    restorable: tuple[BackupSummary, ...]
    chain: tuple[BackupSummary, ...]
    age: float | None
    verified: Verified | None
    problems: tuple[Problem, ...]

    @property
    def size(self) -> int:
        """The stored bytes that a restore reads."""
        return sum(each.facts.size for each in self.chain)

    def times_with(self, log: LogHealth) -> LogRange | None:
        """Return the point-in-time recovery range of these backups plus `log`, or None.

        The range starts at the first usable backup after the log's last known gap.
        """
        facts = self.newest.facts
        if log.findings or facts.mode != "txn" or log.cluster_id not in (0, facts.cluster_id):
            return None
        after_gap = {each.backup for each in self.problems if each.finding.kind is FindingKind.LOG}
        ends = {each.name: each.facts.end_ts or 0 for each in self.restorable}
        start_ts = max((log.range.start_ts, *(ends.get(name, 0) for name in after_gap)))
        usable = [ts for ts in ends.values() if start_ts <= ts <= log.range.end_ts]
        return LogRange(min(usable), log.range.end_ts) if usable else None


class LogHealth(Struct, frozen=True):
    """The state of a log backup. `cluster_id` is 0 if the log does not record it."""

    url: str
    cluster_id: int
    range: LogRange
    verified: Verified | None
    findings: tuple[OpenFinding, ...]

    def condition(self, chains: Sequence[ChainHealth], now: float) -> Condition:
        """Return the overall health of the log backup, which is unusable without a base backup."""
        if self.findings:
            return Condition.DAMAGED
        has_base = any(each.times_with(self) for each in chains)
        return Condition.OK if has_base and not self.range.stall_warning(now) else Condition.STALE


def assess_chains(
    storage: Storage, catalog: Catalog, now: float, max_age: int | None, store_id: int | None
) -> list[ChainHealth]:
    """Return the health of each series of backups of the same data, unfiltered backups first.

    `now` is in Unix seconds, and `max_age` is the age in seconds above which a series is stale.
    Raise StorageError if the storage fails.
    """
    chains = with_file_check(storage, catalog, catalog.backups).chains
    records = None if catalog.checks_error else CheckRecords(storage)
    replaced = replaced_clusters(each for each in catalog.backups if each.is_whole)
    series = chains.series(store_id)
    series.sort(key=lambda own: (not own[-1].facts.scope.is_unlimited, -own[-1].as_of))
    found: list[ChainHealth] = []
    for backups in series:
        newest = chains.expected_of(backups)
        restorable = tuple(each for each in backups if each.is_whole and not chains.problem(each))
        best = chains.latest_of(restorable)
        chain = tuple(chains.chain_of(best)) if best else ()
        age = None if best is None else max(0.0, now - _time_of(best))
        problems = list(_problems(chains, backups, newest, records))
        is_replaced = newest.facts.cluster_id in replaced
        if records is not None and not is_replaced:
            outvoted = records.findings(replicas_subject(newest.facts.cluster_id or 0))
            problems += (Problem("", each, True) for each in outvoted)
        if chains.problem(newest) or best is None:
            condition = Condition.DAMAGED
        elif is_replaced or (found and newest.marks.is_pinned):
            condition = Condition.ARCHIVED
        elif any(each.is_current for each in problems):
            condition = Condition.INCONSISTENT
        else:
            is_old = max_age is not None and (age or 0) > max_age
            condition = Condition.STALE if is_old else Condition.OK
        verified = _last_verified(records, chains, restorable) if records else None
        found.append(
            ChainHealth(condition, newest, restorable, chain, age, verified, tuple(problems))
        )
    return found


def last_pass(records: CheckRecords, subject: str, name: str) -> Verified | None:
    """Return the most thorough verification that a backup or log has passed, or None.

    `subject` is its ID in `records`, and `name` is its name in the result.
    """
    times = records.verified(subject)
    return next((Verified(name, e, times[e]) for e in reversed(_LEVELS) if e in times), None)


def _time_of(backup: BackupSummary) -> float:
    return physical_ms(backup.as_of) / 1000 if backup.as_of else backup.created


def _problems(
    chains: Chains,
    backups: Sequence[BackupSummary],
    newest: BackupSummary,
    records: CheckRecords | None,
) -> Iterator[Problem]:
    needed = {each.name for each in chains.ancestry(newest)}
    # br's incremental backup can have a base with other tables.
    for backup in {each.name: each for each in (*chains.ancestry(newest), *backups)}.values():
        findings = list(backup.findings)
        if backup.state is BackupState.DAMAGED and not findings:
            findings.append(OpenFinding(FindingKind.FILES, backup.damage))
        if problem := chains.access_problem(backup):
            if backup is newest:
                findings.append(OpenFinding(FindingKind.FILES, f"its base backup {problem}"))
        elif chains.is_orphan(backup) and chains.base_of(backup) is None:
            findings.append(OpenFinding(FindingKind.FILES, "its base backup is missing"))
        if backup is newest and backup.facts.is_partial:
            findings.append(OpenFinding(FindingKind.STORE, backup.remark))
        for each in findings:
            is_current = (
                backup.name in needed if each.kind is FindingKind.FILES else backup is newest
            )
            if each.kind is FindingKind.ROWS and records is not None:
                # Later backups copy the same rows, until one of them passes the check.
                later = (other for other in backups if other.as_of > backup.as_of)
                is_current = all("rows" not in records.verified(e.subject) for e in later)
            yield Problem(backup.name, each, is_current)


def _last_verified(
    records: CheckRecords, chains: Chains, backups: Sequence[BackupSummary]
) -> Verified | None:
    """Return the verification result of the newest backup whose entire chain passed, or None."""
    subjects = records.verified_subjects()
    for backup in reversed(backups):
        if all(each.subject in subjects for each in chains.ancestry(backup)):
            read = read_many(
                lambda e: last_pass(records, e.subject, e.name), chains.ancestry(backup)
            )
            passes = [each for each in read if each is not None]
            if len(passes) == len(read):
                lowest = min((each.level for each in passes), key=_LEVELS.index)
                level = passes[0].level if lowest == "deep" else lowest
                return Verified(backup.name, level, min(each.at for each in passes))
    return None
