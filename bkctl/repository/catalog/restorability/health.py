"""Determine to which times a repository can restore, by a restore's checks and the findings."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct

from bkctl.codec.tso import format_ts, physical_ms
from bkctl.errors import BkctlError
from bkctl.repository.backup_dir.recovery_point import UNKNOWN_TIME
from bkctl.repository.backup_dir.report_confirmation import describe_unconfirmed
from bkctl.repository.backupmeta.names import PARTS_FOLDER
from bkctl.repository.catalog.chain import Chains
from bkctl.repository.catalog.checks import CheckRecords, FindingKind, OpenFinding, replicas_subject
from bkctl.repository.catalog.entries.summary import BackupState, BackupSummary
from bkctl.repository.catalog.latest import (
    AmbiguousChoiceError,
    replaced_clusters,
    rescaled_series,
    rotated_series,
    series_key,
)
from bkctl.repository.catalog.listing import Catalog
from bkctl.repository.catalog.logs.log_backup import LogRange
from bkctl.repository.catalog.logs.log_comparisons import LastComparison
from bkctl.repository.catalog.restorability.missing_files import find_unreadable_file
from bkctl.repository.catalog.restorability.restore_checks import (
    RestoreChecks,
    missing_data,
    partial_refusal,
)
from bkctl.repository.catalog.restorability.unconfirmed import backup_with_backlog
from bkctl.repository.locking.liveness import is_store_backup_running, working_holder
from bkctl.repository.locking.lock import of_store
from bkctl.repository.locking.owner import format_time
from bkctl.storage.base import DeniedError, Storage, read_many

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher

_OPENING_SECONDS = 3600
_LEVELS = ("size", "sha256", "deep", "rows")


class Condition(StrEnum):
    """The overall health of a backup chain or a log backup."""

    OK = "ok"
    DAMAGED = "damaged"
    """The newest backup cannot be restored."""
    WRONG_KEY = "wrong_key"
    """The key is missing, or does not decrypt the backup that `latest` means."""
    INCOMPLETE = "incomplete"
    """The newest backup, or the end of the log, lacks keys or writes."""
    INCONSISTENT = "inconsistent"
    """The files are valid, but a check has found wrong data."""
    AMBIGUOUS = "ambiguous"
    """`latest` is refused, because it can mean backups of different data."""
    STALE = "stale"
    """The newest data is too old or is not adopted, or its age is unknown."""
    ARCHIVED = "archived"
    """No further backups are expected, as of a replaced cluster or key, a clone or a pinned one."""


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
    - `age`: the seconds since that chain's recovery point, or None if that is unknown.
    - `warnings`: the reasons for the condition other than `problems`, and other hazards.
    - `running_since`: when the backup that is being taken was started, or "".
    - `is_unfounded`: `newest` has no base and names none, so repeating its command will not help.
    """

    condition: Condition
    newest: BackupSummary
    restorable: tuple[BackupSummary, ...]
    chain: tuple[BackupSummary, ...]
    age: float | None
    verified: Verified | None
    problems: tuple[Problem, ...]
    warnings: tuple[str, ...]
    running_since: str = ""
    is_unfounded: bool = False

    @property
    def size(self) -> int:
        """The stored bytes that a restore reads."""
        return sum(each.facts.size for each in self.chain)

    def times_with(self, log: LogHealth) -> LogRange | None:
        """Return the point-in-time recovery range of these backups plus `log`, or None.

        The range starts at the first usable backup after the log's last known gap.
        """
        if not self._can_use(log):
            return None
        after_gap = {each.backup for each in self.problems if each.finding.kind is FindingKind.LOG}
        ends = {each.name: each.facts.end_ts or 0 for each in self.restorable}
        start_ts = max((log.range.start_ts, *(ends.get(name, 0) for name in after_gap)))
        usable = [ts for ts in ends.values() if start_ts <= ts <= log.range.end_ts]
        return LogRange(min(usable), log.range.end_ts) if usable else None

    def is_ahead_of(self, log: LogHealth, now: float) -> bool:
        """Return whether a backup becomes a base of `log` once the log's checkpoint reaches it."""
        past = (each for each in self.restorable if not each.is_in_future(now))
        return self._can_use(log) and any((e.facts.end_ts or 0) > log.range.end_ts for e in past)

    def _can_use(self, log: LogHealth) -> bool:
        facts = self.newest.facts
        return not log.findings and facts.mode == "txn" and log.cluster_id in (0, facts.cluster_id)


class LogHealth(Struct, frozen=True):
    """The state of a log backup. `cluster_id` is 0 if the log does not record it.

    `gaps` are the reasons for which a restore of its end is refused, and `obstacle` is the reason
    why they could not be searched for. `compared` is the last comparison by `verify`.
    """

    url: str
    cluster_id: int
    range: LogRange
    verified: Verified | None
    findings: tuple[OpenFinding, ...]
    gaps: tuple[str, ...] = ()
    obstacle: str = ""
    compared: LastComparison | None = None

    def condition(self, chains: Sequence[ChainHealth], now: float) -> Condition:
        """Return the overall health of the log backup, which is unusable without a base backup."""
        if self.findings:
            return Condition.DAMAGED
        if self.gaps:
            return Condition.INCOMPLETE
        is_working = self.has_base(chains, now) and not self.range.stall_warning(now)
        return Condition.OK if is_working else Condition.STALE

    def has_base(self, chains: Sequence[ChainHealth], now: float) -> bool:
        """Return whether the log continues an intact backup, or will once it has advanced."""
        return any(each.times_with(self) or each.is_ahead_of(self, now) for each in chains)


class StatusRequest(Struct, frozen=True):
    """The settings by which a repository is judged.

    `now` is in Unix seconds, and `max_age` is the age in seconds above which a series is stale.
    `is_archive` means that the data files are written to an archive storage class on purpose.
    `is_key_missing` means that there is no `cipher` because a key file does not exist.
    """

    now: float
    max_age: int | None = None
    store_id: int | None = None
    cipher: Cipher | None = None
    is_archive: bool = False
    is_key_missing: bool = False


def assess_chains(storage: Storage, catalog: Catalog, request: StatusRequest) -> list[ChainHealth]:
    """Return the health of each series of backups of the same data, that of `latest` first.

    Raise StorageError if the storage fails.
    """
    catalog.without_suspects().chains.require_readable(request.store_id)
    checks = RestoreChecks(storage, catalog)
    chains = checks.with_gaps(catalog.backups).chains
    records = None if catalog.checks_error else CheckRecords(storage)
    if (replaced := replaced_clusters(catalog.backups)) and records is not None:
        replaced = replaced_clusters(catalog.backups, records.concurrent_clusters())
    series = chains.series(request.store_id)
    series.sort(key=lambda own: (not own[-1].facts.scope.is_unlimited, -own[-1].as_of))
    ambiguity = ""
    with suppress(BkctlError):  # There is no such backup, which the series themselves show.
        try:
            latest = series_key(catalog.chains.select(store_id=request.store_id))
            series.sort(key=lambda own: series_key(own[-1]) != latest)
        except AmbiguousChoiceError as e:
            ambiguity = e.reason
    found: list[ChainHealth] = []
    rotated, rescaled = rotated_series(catalog.backups), rescaled_series(catalog.backups)
    for backups in series:
        newest = chains.expected_of(backups)
        restorable = tuple(each for each in backups if each.is_whole and not chains.problem(each))
        best = chains.latest_of(restorable)
        chain = tuple(chains.chain_of(best)) if best else ()
        problems = list(_problems(chains, backups, newest, records))
        is_replaced = newest.facts.cluster_id in replaced or bool(found and newest.is_clone)
        is_rotated = (newest.facts.cluster_id, newest.facts.series) in rotated
        has_successor = is_rotated or series_key(newest) in rescaled
        is_retired = is_replaced or bool(found and (has_successor or newest.marks.is_pinned))
        if is_retired or request.is_archive:
            problems = [each for each in problems if each.finding.kind is not FindingKind.ACCESS]
        elif not any(map(_prevents_access, problems)):
            problems += _access_problems(storage, chain)
        if records is not None and not is_replaced:
            outvoted = records.findings(replicas_subject(newest.facts.cluster_id or 0))
            problems += (Problem("", each, True) for each in outvoted)
        age, staleness = (None, "") if best is None else _age(best, request)
        running = _running_since(storage, catalog, newest, request.now)
        if best is not None and staleness and _is_on_schedule(best, running, request):
            staleness = ""
        # Another job may use another key, so only the chain of `latest` must fit this one.
        has_key = request.cipher is not None or request.is_key_missing
        key_refusal = checks.key_refusal(chain, request.cipher) if has_key and not found else ""
        forgery, plaintext = checks.plaintext(chain, request.cipher)
        incompleteness = _incompleteness(backups, newest, request.now)
        current = *chain, *(e for e in backups if e is newest or e.as_of > newest.as_of)
        unadopted = next((each.remark for each in reversed(current) if each.is_unadopted), "")
        reasons = {
            Condition.WRONG_KEY: key_refusal or forgery,
            Condition.INCOMPLETE: incompleteness,
            Condition.INCONSISTENT: any(each.is_current for each in problems),
            Condition.AMBIGUOUS: not found and ambiguity,
            Condition.STALE: unadopted or (request.max_age is not None and staleness),
        }
        condition = next((each for each, why in reasons.items() if why), Condition.OK)
        warnings = (
            key_refusal and f"a restore with these settings would fail: {key_refusal}",
            "" if found else ambiguity,
            incompleteness,
            *newest.clock_warnings,
            *(() if found else map(str, catalog.recent_clone(newest))),
            staleness,
            unadopted,
            forgery or plaintext,
            _unconfirmed(chain),
            newest.facts.unknown.describe() if newest.facts.unknown else "",
        )
        has_none = best is None and not newest.is_unadopted
        if chains.problem(newest) or has_none or any(map(_prevents_access, problems)):
            condition = Condition.DAMAGED
        elif is_retired and (found or not ambiguity):
            condition = Condition.ARCHIVED
        found.append(
            ChainHealth(
                condition,
                newest,
                restorable,
                chain,
                age,
                _last_verified(records, chains, restorable) if records else None,
                tuple(problems),
                () if condition is Condition.ARCHIVED else tuple(filter(None, warnings)),
                running,
                chains.is_orphan(newest) and not newest.facts.base,
            )
        )
    return found


def last_pass(records: CheckRecords, subject: str, name: str) -> Verified | None:
    """Return the most thorough verification that a backup or log has passed, or None.

    `subject` is its ID in `records`, and `name` is its name in the result.
    """
    times = records.verified(subject)
    return next((Verified(name, e, times[e]) for e in reversed(_LEVELS) if e in times), None)


def _age(backup: BackupSummary, request: StatusRequest) -> tuple[float | None, str]:
    """Return (the seconds since a backup's recovery point or None, why it is stale or "")."""
    facts = backup.facts
    if backup.is_in_future(request.now):
        return None, (
            f"backup {backup.name} ends in the future, at {format_ts(backup.as_of)}, so its age is "
            "unknown; correct the clock of this machine, or of the one that took it"
        )
    if facts.through == UNKNOWN_TIME and facts.total_kvs:
        return None, f"backup {backup.name} has no recovery point, so its age is unknown"
    known_ts = backup.as_of if facts.through == UNKNOWN_TIME else min(facts.reach, backup.as_of)
    age = max(0.0, request.now - (physical_ms(known_ts) / 1000 if known_ts else backup.created))
    if request.max_age is None or age <= request.max_age:
        return age, ""
    if request.now - physical_ms(backup.as_of) / 1000 > request.max_age:
        return age, f"the newest backup, {backup.name}, is older than --max-age"
    return age, (
        f"backup {backup.name} has no writes after {format_ts(known_ts)}, which is older than "
        "--max-age; check that it reads the current stores, and add --pd if they are only idle"
    )


def _running_since(storage: Storage, catalog: Catalog, newest: BackupSummary, now: float) -> str:
    """Return when a working backup of the same stores as `newest` was started, or ""."""
    ids = newest.facts.cluster_id or 0, newest.facts.store_id or 0
    with suppress(DeniedError):
        if holder := working_holder(storage, of_store(*ids).name):
            return holder.started_at
    for each in catalog.backups:
        if each.state is BackupState.UNFINISHED and each.claim and each.claim.is_parted:
            parts = storage.list(f"{each.name}/{PARTS_FOLDER}")
            if each.claim.cluster_id == ids[0] and is_store_backup_running(parts, now):
                return each.claim.started_at
    return ""


def _is_on_schedule(backup: BackupSummary, running_since: str, request: StatusRequest) -> bool:
    """Return whether a backup is too old only because it, or the next one, takes long."""
    started, limit = backup.claim.started_at if backup.claim else "", request.max_age
    if limit is None or backup.is_in_future(request.now):
        return False
    was_current = "" < started <= format_time(physical_ms(backup.facts.reach) / 1000 + limit)
    if running_since:
        return was_current and running_since <= format_time(backup.created + limit)
    # The run that has waited for it needs some time to take the lock.
    is_long = started <= format_time(backup.created - limit / 2)
    return was_current and is_long and request.now - backup.created <= min(limit, _OPENING_SECONDS)


def _incompleteness(backups: Sequence[BackupSummary], newest: BackupSummary, now: float) -> str:
    """Describe the data missing from `newest`, or from a later backup that `latest` skips."""
    later = (e for e in backups if e.as_of > newest.as_of and not e.is_in_future(now))
    last = max(later, key=lambda each: each.as_of, default=newest)
    return next(
        filter(None, (partial_refusal([last]), missing_data(last), missing_data(newest))), ""
    )


def _unconfirmed(chain: Sequence[BackupSummary]) -> str:
    """Return a warning about the last failed confirmation that still matters, or else "".

    Later backups repeat the sample and the rotation, so only a backlog outlasts them.
    """
    backup = chain[-1] if chain and chain[-1].facts.sample_failure else backup_with_backlog(chain)
    return "" if backup is None else describe_unconfirmed(backup.name, backup.facts.sample_failure)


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
        if backup.damage and all(each.kind is not FindingKind.FILES for each in findings):
            findings.append(OpenFinding(FindingKind.FILES, backup.damage))
        lost_its_base = chains.is_orphan(backup) and chains.base_of(backup) is None
        if lost_its_base and not chains.access_problem(backup):
            remedy = "" if backup.name in needed else "; copy it back, or use bkctl delete"
            findings.append(OpenFinding(FindingKind.FILES, chains.base_problem(backup) + remedy))
        elif backup is newest and (why := chains.base_problem(backup) or backup.gap):
            findings.append(OpenFinding(FindingKind.FILES, why))
        if backup is newest and backup.facts.is_partial:
            findings.append(OpenFinding(FindingKind.STORE, backup.remark))
        if backup.facts.difference:
            findings.append(OpenFinding(FindingKind.STORE, backup.facts.difference, backup.created))
        for each in findings:
            is_inherited = each.is_difference or each.kind in (
                FindingKind.FILES,
                FindingKind.ACCESS,
            )
            is_current = backup.name in needed if is_inherited else backup is newest
            if each.kind is FindingKind.ROWS and records is not None:
                # Later backups copy the same rows, until one of them passes the check.
                later = (other for other in backups if other.as_of > backup.as_of)
                is_current = all("rows" not in records.verified(e.subject) for e in later)
            yield Problem(backup.name, each, is_current)


def _prevents_access(problem: Problem) -> bool:
    return problem.is_current and problem.finding.kind is FindingKind.ACCESS


def _access_problems(storage: Storage, chain: Sequence[BackupSummary]) -> Iterator[Problem]:
    reasons = read_many(partial(find_unreadable_file, storage), chain)
    for backup, why in zip(chain, reasons, strict=True):
        if why:
            yield Problem(backup.name, OpenFinding(FindingKind.ACCESS, why), True)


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
