"""Apply a retention policy to decide which backups to keep. This module deletes nothing.

Backups of the same data (store, mode, keys, tables) form a group, and the rules are applied to each
group separately, from its newest backup backwards. A backup whose recovery point is before its end
timestamp is dated by the recovery point, and displaces no other backup on the day of its end.
Backups with missing data form their own group, so that they displace no complete backup.

    last N                     the N newest
    daily, weekly, monthly N   the newest of each of the N latest days (ISO weeks, months; UTC) that
                               have a backup; while N is not reached, the oldest backup too
    within SPAN                all that ended at most SPAN before the newest
    tags                       all that have one of them, and the newest

br's backups of tables do not record their filter. The rules are therefore applied once more for
each set of tables, among the backups that have all of these tables, or prove that they were
dropped.

A backup is kept, with its entire chain, if any rule selects it, if it is pinned, or if the storage
still protects it from deletion. The newest backup of a group is always kept. These backups are kept
without counting towards any rule: those that cannot be restored, partial backups of corrupt stores,
and those that end in the future (a clock was wrong, and all later backups would appear older).

The rules are applied once more among the backups that a restore accepts, so that a corrupt chain
takes no place from an intact one, and again among the chains in which no check has found wrong
data. A finding never makes a backup expire earlier. Likewise, a backup without an HMAC, which
anybody can write, takes no place from one that has it. That rule needs no key. With the key,
neither does a backup whose HMAC is of another key.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from difflib import get_close_matches
from functools import partial
from itertools import pairwise

from msgspec import Struct

from bkctl.codec.tso import compose, to_datetime
from bkctl.repository.backup_dir.report import KeyRange
from bkctl.repository.backup_dir.table_scope import ScopedTable, TableScope, describe_tables
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.catalog.chain import Chains
from bkctl.repository.catalog.entries.summary import MAX_CLOCK_SKEW, BackupState, BackupSummary
from bkctl.storage.br_repository import MANAGED_BY_BR

_DAY = 86400
_SIMILAR_TAG = 0.8
_MAX_SECONDS = 1 << 36  # fits a TSO


class RetentionPolicy(Struct, frozen=True):
    """The rules that decide which backups `bkctl prune` keeps. 0 or None disables a rule.

    - `last`: keep this many of the newest backups.
    - `daily`, `weekly`, `monthly`: keep the newest backup of this many days, weeks or months.
    - `within`: keep the backups that ended at most this many seconds before the newest one.
    - `tags`: keep the backups that have one of these tags.
    - `within_months`: the seconds of `within` if its minutes were meant as months, as in restic.
    """

    last: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0
    within: int | None = None
    tags: tuple[str, ...] = ()
    within_months: int | None = None

    @property
    def is_empty(self) -> bool:
        """Whether the policy has no retention rule at all."""
        return self == RetentionPolicy()


_OTHER_KEY = (
    "some backups are kept only because the newer ones have another encryption key. If the key was "
    "rotated, give prune the new one; otherwise find out who has written those backups"
)
_SCHEDULE_INTERVALS, _SHORTEST_INTERVAL, _JITTER = 4, 45, 1.5

WasDropped = Callable[[ScopedTable, BackupSummary], bool]
"""Determines whether a table that is missing in a backup had been dropped by then."""


class RetentionDecision(Struct, frozen=True):
    """The decision whether the retention policy keeps one backup.

    `reasons` lists why the backup is kept. If it is empty, the backup is deleted. `warning` is set
    if the backup is kept for a reason that the user should look into.
    """

    backup: BackupSummary
    reasons: tuple[str, ...]
    warning: str = ""

    @property
    def is_kept(self) -> bool:
        """Whether the backup is kept."""
        return bool(self.reasons)


class RetentionGroup(Struct, frozen=True):
    """Identifies a group of backups of the same data, to which retention rules apply together.

    Unknown IDs are None.
    """

    mode: str
    cf: str
    cluster_id: int | None
    store_id: int | None
    window: KeyRange | None
    tables: str
    is_lacking: bool
    br_scope: str = ""
    """`cluster` or `selected` for br's backups of tables."""
    is_clone: bool = False

    @classmethod
    def of(cls, backup: BackupSummary) -> RetentionGroup:
        """Return the retention group of `backup`, determined by its store, keys and tables."""
        facts = backup.facts
        return cls(
            facts.mode,
            facts.cf,
            facts.cluster_id,
            facts.store_id,
            facts.window,
            facts.tables,
            # In a group of its own, a corrupt backup would keep its chain forever.
            facts.is_lacking and not backup.report_damage,
            ""
            if facts.br_tables is None
            else "selected"
            if facts.scope.is_br_subset
            else "cluster",
            backup.is_clone,
        )


def time_of(backup: BackupSummary) -> datetime:
    """Return the time of a backup's data, which is its end timestamp.

    If the backup has no end timestamp, return its creation time.
    """
    return to_datetime(_end_ts(backup))


def _end_ts(backup: BackupSummary) -> int:
    if backup.facts.end_ts:
        return backup.facts.end_ts
    return compose(int(backup.created * 1000)) if 0 < backup.created < _MAX_SECONDS else 0


def _effective_ts(backup: BackupSummary) -> int:
    """Return the TSO that the retention rules use as the time of a backup's data.

    It is the TSO up to which the backup has all writes. If that is unknown, the end timestamp is
    used, or failing that, the creation time.
    """
    return backup.facts.reach or _end_ts(backup)


def judge(
    chains: Chains,
    policy: RetentionPolicy,
    unfinished: Iterable[BackupSummary] = (),
    store_id: int | None = None,
    held: Mapping[str, str] | None = None,
    *,
    now: float = math.inf,
    was_dropped: WasDropped = lambda table, backup: False,
) -> list[RetentionDecision]:
    """Decide which finished backups the retention policy keeps; return the verdicts oldest first.

    - `chains`: the repository's backups and their dependencies.
    - `unfinished`: backups that may be resumed; the backups that they depend on are kept.
    - `store_id`: if set, the backups of all other stores are kept.
    - `held`: maps the names of backups that cannot be deleted yet to the reason.
    - `now`: the current time in Unix seconds.
    - `was_dropped`: returns whether a table that a backup does not have had been dropped.
    """
    finished = [
        backup for backup in chains.oldest_first if backup.state is not BackupState.UNFINISHED
    ]
    reasons: dict[str, list[str]] = {}
    groups: dict[RetentionGroup, list[BackupSummary]] = {}
    for backup in finished:
        if why := _why_not_judged(chains, backup, store_id, now):
            reasons[backup.name] = [why]
        else:
            if backup.marks.is_pinned:
                reasons[backup.name] = ["pinned"]
            groups.setdefault(RetentionGroup.of(backup), []).append(backup)
    warnings: dict[str, str] = {}
    meant = _meant_tags(policy, {tag for backup in finished for tag in backup.marks.tags})
    for backups in groups.values():
        backups.sort(key=partial(_newness, chains), reverse=True)
        for backup, why in _kept_by_rules(backups, policy):
            reasons.setdefault(backup.name, []).append(why)
        for backup, why, warning in (
            *_kept_for_tables(backups, policy, was_dropped),
            *_kept_as_intact(chains, backups, policy, was_dropped),
            *_kept_for_months(backups, policy, now),
            *_kept_for_last_writes(backups),
            *(
                (each, f"tagged {tag}", meant[tag])
                for each in backups
                for tag in each.marks.tags
                if tag in meant
            ),
        ):
            if backup.name not in reasons:
                reasons[backup.name], warnings[backup.name] = [why], warning
        # Backups with missing data were asked for, and the newest of them stays forever.
        if (problem := chains.problem(backups[0])) and problem != _accepted_gap(backups[0]):
            warnings[backups[0].name] = (
                f"the newest backup cannot be restored, because {problem}. Take a new backup"
            )
    for backup in unfinished:
        base = chains.find_base(backup)
        if base is not None:
            reasons.setdefault(base.name, []).append(
                f"unfinished backup {backup.name} depends on it"
            )
    witnesses = _witnesses(chains, (each for each in finished if each.name in reasons))
    for name, why in (*possible_bases(chains).items(), *(held or {}).items(), *witnesses):
        reasons.setdefault(name, []).append(why)
    # Go newest first, so that keeping a backup propagates to all of its base backups.
    for backup in reversed(finished):
        base = chains.base_of(backup)
        if backup.name in reasons and base is not None:
            reasons.setdefault(base.name, []).append(f"{backup.name} depends on it")
            warnings.pop(base.name, None)
    return [
        RetentionDecision(
            backup, tuple(reasons.get(backup.name, ())), warnings.get(backup.name, "")
        )
        for backup in finished
    ]


def _meant_tags(policy: RetentionPolicy, existing: set[str]) -> dict[str, str]:
    """Map each existing tag that the policy seems to misspell to a warning.

    Tags that differ only in their numbers, such as those of two years, are not misspellings.
    """
    meant = {}
    for tag in existing.difference(policy.tags):
        for typed in policy.tags:
            one, other = typed.lower(), tag.lower()
            if one == other or (
                typed not in existing
                and re.sub(r"\d+", "0", one) != re.sub(r"\d+", "0", other)
                and get_close_matches(one, [other], cutoff=_SIMILAR_TAG)
            ):
                meant[tag] = (
                    f"--keep-tag {typed} looks like a misspelling of {tag}, so the backups with "
                    "that tag are kept; correct the option, or change their tag with bkctl tag"
                )
    return meant


def _witnesses(chains: Chains, kept: Iterable[BackupSummary]) -> Iterator[tuple[str, str]]:
    """Yield the names of the backups without which a restore of the `kept` ones could not warn."""
    for backup in kept:
        if later := chains.corrected_by(backup):
            yield later.name, f"it records that {backup.name} may have wrong data"


def _accepted_gap(backup: BackupSummary) -> str:
    return backup.gap if backup.facts.is_lacking else ""


def _kept_as_intact(
    chains: Chains,
    newest_first: list[BackupSummary],
    policy: RetentionPolicy,
    was_dropped: WasDropped,
) -> Iterator[tuple[BackupSummary, str, str]]:
    """Yield the backups that the retention rules would keep without corrupt or wrong chains.

    Each result is (backup, reason for keeping it, warning).
    """
    intact = [each for each in newest_first if not chains.problem(each)]
    trusted = [each for each in intact if not chains.doubt(each)]
    if 0 < len(trusted) < len(intact):
        for backup, why in _kept_by_rules(trusted, policy):
            yield backup, f"{why}, of the chains without a difference", ""
    # If every chain has a difference, the backups before it are the best that there is.
    if not trusted and (before := [each for each in intact if not chains.difference(each)]):
        yield before[0], "the newest backup without a known difference", ""
    with_hmac = [each for each in intact if each.facts.trust is not Trust.UNAUTHENTICATED]
    if 0 < len(with_hmac) < len(intact):
        for backup, why in _kept_by_rules(with_hmac, policy, keeps_oldest=False):
            yield backup, f"{why}, of the backups with an HMAC", ""
    of_key = [each for each in with_hmac if each.facts.trust is Trust.AUTHENTICATED]
    if 0 < len(of_key) < len(with_hmac):
        for backup, why in _kept_by_rules(of_key, policy, keeps_oldest=False):
            yield backup, f"{why}, of the backups with this key", _OTHER_KEY
    if 0 < len(intact) < len(newest_first):
        for backup, why in _kept_by_rules(intact, policy):
            yield backup, f"{why}, of the intact backups", ""
        yield from _kept_for_tables(intact, policy, was_dropped)


def _kept_for_last_writes(
    newest_first: list[BackupSummary],
) -> Iterator[tuple[BackupSummary, str, str]]:
    """Yield the last backup of stopped stores, if it ends after the group's newest backup.

    After a crash, it can have an earlier recovery point, but the only copy of the last writes.
    The result is (backup, reason for keeping it, warning).
    """
    newest = newest_first[0]
    later = (each for each in newest_first if each.facts.stopped and each.as_of > newest.as_of)
    if last := max(later, key=lambda each: each.as_of, default=None):
        yield last, f"the stopped stores may have had newer writes than {newest.name}", ""


def _kept_for_months(
    newest_first: list[BackupSummary], policy: RetentionPolicy, now: float
) -> Iterator[tuple[BackupSummary, str, str]]:
    """Yield extra backups to keep if the user seems to mean months by `--keep-within 6m`.

    `m` means minutes in bkctl, but months in restic. Months are assumed if minutes would delete a
    backup of an earlier day, unless the backups are really that frequent. Each result is (backup,
    reason for keeping it, warning).
    """
    if policy.within is None or policy.within_months is None:
        return
    times = sorted({time_of(each).timestamp() for each in newest_first})
    if _is_frequent([later - earlier for earlier, later in pairwise(times)], policy.within):
        return
    months = RetentionPolicy(within=policy.within_months)
    kept = [backup for backup, _ in _kept_by_rules(newest_first, months)]
    safe = {backup.name for backup, _ in _kept_by_rules(newest_first, policy)}
    if any(now - time_of(each).timestamp() > _DAY for each in kept if each.name not in safe):
        count = policy.within // 60
        warning = (
            f"--keep-within {count}m means minutes, but backups are not taken that often, so "
            f"those of as many months are kept; write {count}mo for months, or {count}min"
        )
        yield from ((each, f"within {count}mo of the newest backup", warning) for each in kept)


def _is_frequent(intervals: list[float], limit: int) -> bool:
    """Return whether backups with these intervals, oldest first, are taken every `limit` seconds.

    A few extra backups by hand are no schedule, because they are not evenly spaced.
    """
    if max(intervals, default=0) <= limit:
        return True
    recent = intervals[-_SCHEDULE_INTERVALS:]
    return min(recent) >= _SHORTEST_INTERVAL and max(recent) <= min(limit, min(recent) * _JITTER)


def _kept_for_tables(
    newest_first: list[BackupSummary], policy: RetentionPolicy, was_dropped: WasDropped
) -> Iterator[tuple[BackupSummary, str, str]]:
    """Yield the br backups that must be kept so that every table has enough backups.

    br backups can contain different tables. For each list of tables that occurs, the retention
    rules are applied to the backups that contain all of those tables.

    Each result is (backup, reason for keeping it, warning). The warning is empty unless a newer
    backup of the same databases is missing some of the tables.
    """
    scopes = {scope.tables: scope for each in newest_first if (scope := each.facts.br_tables)}
    for scope in scopes.values():
        covering: list[BackupSummary] = []
        warning, is_newer = "", True
        for backup in newest_first:
            theirs = backup.facts.br_tables or TableScope()
            # Only a newer backup can be missing a table because it was dropped.
            is_newer = is_newer and theirs.tables != scope.tables
            missing = [
                table
                for table in scope.tables_not_in(theirs)
                if not (is_newer and was_dropped(table, backup))
            ]
            if not missing:
                covering.append(backup)
            elif is_newer and not warning and theirs.database_keys == scope.database_keys:
                warning = f"the newer backup {backup.name} does not have {describe_tables(missing)}"
        for backup, why in _kept_by_rules(covering, policy, keeps_oldest=False):
            advice = warning and (
                f"backup {backup.name} is kept because {warning}. If that is due to DROP TABLE and "
                "not to br's filter, add --assume-dropped"
            )
            yield backup, f"{why} for {scope.describe()}", advice


def _why_not_judged(chains: Chains, backup: BackupSummary, store_id: int | None, now: float) -> str:
    """Return why a backup is exempt from the retention rules, or "" if it is not.

    An exempt backup is kept, and does not count towards the number of backups to keep.
    """
    if backup.is_in_br_layout:
        return MANAGED_BY_BR
    if why := why_not_restorable(chains, backup):
        return why
    if backup.facts.is_partial:
        return "partial backup, possibly the only copy of its data; use bkctl delete to remove it"
    if store_id is not None and not backup.is_of(store_id):
        return "backup of another store"
    if time_of(backup).timestamp() > now + MAX_CLOCK_SKEW:
        return "ends in the future according to this machine's clock; use bkctl delete to remove it"
    return ""


def possible_bases(chains: Chains) -> dict[str, str]:
    """Map the name of each possible base of an unreadable backup to the reason for keeping it."""
    return {
        backup.name: f"{other.name} cannot be read, and may depend on it"
        for other in chains.oldest_first
        if other.state is BackupState.UNREADABLE
        for backup in _possible_bases_of(chains, other)
    }


def _possible_bases_of(chains: Chains, unreadable: BackupSummary) -> Iterable[BackupSummary]:
    facts, base = unreadable.facts, chains.base_of(unreadable)
    if facts.mode == "log":
        return ()
    # Only its tables, which are unknown, show which backup br's incremental one continues.
    if base is not None and (facts.base or not unreadable.has_unknown_format):
        return chains.ancestry(base)
    is_full = facts.start_ts == 0 if facts.mode else unreadable.name.endswith("Z-full")
    if is_full and not facts.base:
        return ()
    complete = (each for each in chains.oldest_first if each.is_complete)
    if facts.end_ts:
        return (each for each in complete if _end_ts(each) <= facts.end_ts)
    # An object store dates its objects by its own clock.
    written = (unreadable.created or math.inf) + (0 if chains.is_local else MAX_CLOCK_SKEW)
    return (each for each in complete if _taken_at(each) <= written)


def _taken_at(backup: BackupSummary) -> float:
    """Return the Unix time from which other backups can have built on this one's data."""
    # Without a report, as with br, the creation time is that of a file, which copying changes.
    is_original = backup.facts.same_as and not backup.facts.is_merged
    return backup.created if is_original else min(backup.created, time_of(backup).timestamp())


def why_not_restorable(chains: Chains, backup: BackupSummary) -> str:
    """Return why a finished backup cannot be restored, or "" if it can."""
    if backup.state is BackupState.LOG:
        return "a br log backup, never pruned; br log truncate shortens it"
    if backup.state in (BackupState.ENCRYPTED, BackupState.UNREADABLE):
        return backup.remark
    if not backup.is_complete:
        return f"corrupt, never pruned: {backup.remark or 'it cannot be read'}"
    if problem := chains.access_problem(backup):
        return f"not pruned while its base backup {problem}"
    if chains.is_orphan(backup):
        return (
            "cannot be restored because its base backup is missing; use bkctl delete to remove it"
        )
    for base in chains.chain_of(backup):
        if not base.is_complete:
            return f"depends on {base.name}, which is corrupt; never pruned"
    return ""


def _newness(chains: Chains, backup: BackupSummary) -> tuple[object, ...]:
    """Return a sort key that orders backups by how recent their data is.

    On a tie, a full backup counts as newer, because it needs no base backup.
    """
    recency = _effective_ts(backup), chains.store_state(backup), backup.as_of, _end_ts(backup)
    return *recency, backup.facts.kind != "incr", backup.created, backup.name


def _kept_by_rules(
    newest_first: list[BackupSummary], policy: RetentionPolicy, *, keeps_oldest: bool = True
) -> Iterator[tuple[BackupSummary, str]]:
    periods = (
        ("daily", policy.daily, _day),
        ("weekly", policy.weekly, _week),
        ("monthly", policy.monthly, _month),
    )
    for number, backup in enumerate(newest_first[: policy.last], 1):
        yield backup, f"last {number} of {policy.last}"
    for backup in newest_first:
        for tag in backup.marks.tags:
            if tag in policy.tags:
                yield backup, f"tagged {tag}"
    if policy == RetentionPolicy(tags=policy.tags):
        yield newest_first[0], "the newest"
    for name, count, period_name in periods:
        kept = _newest_of_periods(newest_first, count, period_name, _effective_ts)
        for number, (period, backup) in enumerate(kept.items(), 1):
            yield backup, f"{name} {number} of {count} ({period})"
        names = {backup.name for backup in kept.values()}
        if keeps_oldest and len(kept) < count and newest_first[-1].name not in names:
            yield (
                newest_first[-1],
                f"oldest backup, kept while there are fewer than {count} {name} backups",
            )
        # Deletes leave no record that would advance the recovery point, so backups with the same
        # recovery point may still differ. Keep them by their end timestamps too.
        unproven = [
            backup
            for backup in sorted(newest_first, key=_end_ts, reverse=True)
            if period_name(to_datetime(_effective_ts(backup))) != period_name(time_of(backup))
        ]
        for period, backup in _newest_of_periods(unproven, count, period_name, _end_ts).items():
            if backup.name not in names:
                yield backup, f"{name}, by its end timestamp ({period})"
    if policy.within is not None:
        newest = to_datetime(_effective_ts(newest_first[0]))
        for backup in newest_first:
            if (newest - to_datetime(_effective_ts(backup))).total_seconds() <= policy.within:
                yield backup, "within --keep-within of the newest backup"


def _newest_of_periods(
    newest_first: Iterable[BackupSummary],
    count: int,
    period_name: Callable[[datetime], str],
    ts_of: Callable[[BackupSummary], int],
) -> dict[str, BackupSummary]:
    """Return the newest backup of each calendar period, such as a day or a week.

    `ts_of` returns a backup's TSO, and `period_name` names the period that a time is in. Only the
    last `count` periods that have a backup are considered.
    """
    found: dict[str, BackupSummary] = {}
    for backup in newest_first:
        period = period_name(to_datetime(ts_of(backup)))
        if period not in found:
            if len(found) == count:
                break
            found[period] = backup
    return found


def _day(moment: datetime) -> str:
    return f"{moment:%Y-%m-%d}"


def _week(moment: datetime) -> str:
    year, week, _ = moment.isocalendar()
    return f"{year}-W{week:02d}"


def _month(moment: datetime) -> str:
    return f"{moment:%Y-%m}"
