"""Retention: which backups to keep. Decides, and touches nothing.

Backups of the same data (store, mode, keys, tables) make a group, and each group is judged by
itself, from its newest backup back in time; one that is not known to be complete through its end
counts as of the time that it is, and takes no other one's place on the day of its end. Those that
lack some of what they were asked for are a group of their own, as they take no other one's place:

    last N                     the N newest
    daily, weekly, monthly N   the newest of each of the N latest days (ISO weeks, months; UTC) that
                               have a backup; while N is not reached, the oldest backup too
    within SPAN                all that ended at most SPAN before the newest
    tags                       all that have one of them, and the newest

br's backups of tables do not record their filter. The rules are therefore applied once more for
each set of tables, among the backups that have all of these tables, or prove that they were
dropped.

A backup that one rule keeps is kept, and all that it builds on with it, so no chain is broken and
the newest of a group always stays. So is one that is pinned. What cannot be restored uses up no
rule's count, and stays; so does what is partial, as its store was damaged, and what ends in the
future: a clock was wrong, and all that is taken since would count as older. What the storage does
not let go of yet stays with all that it builds on, too.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from functools import partial

from msgspec import Struct

from bkctl.codec.tso import compose, to_datetime
from bkctl.repository.backup_dir.report import KeyRange
from bkctl.repository.backup_dir.table_scope import ScopedTable, TableScope, describe_tables
from bkctl.repository.catalog.chain import Chains
from bkctl.repository.catalog.summary import BackupState, BackupSummary

_MAX_SECONDS = 1 << 36  # fits a TSO
_AHEAD = 3600  # what clocks may differ by


class RetentionPolicy(Struct, frozen=True):
    """What to keep; 0 and None are no rule. `within` is in seconds."""

    last: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0
    within: int | None = None
    tags: tuple[str, ...] = ()

    @property
    def is_empty(self) -> bool:
        """Whether there is no rule at all."""
        return self == RetentionPolicy()


WasDropped = Callable[[ScopedTable, BackupSummary], bool]
"""Determines whether a table that is missing in a backup had been dropped by then."""


class Verdict(Struct, frozen=True):
    """Whether a backup is to be kept, and why; one that is to go has no reasons.

    `warning` is set if it stays only for tables that are missing in newer backups of its databases.
    """

    backup: BackupSummary
    reasons: tuple[str, ...]
    warning: str = ""

    @property
    def is_kept(self) -> bool:
        """Whether it stays."""
        return bool(self.reasons)


class RetentionGroup(Struct, frozen=True):
    """What backups have in common that are judged together; ids are None where unknown."""

    mode: str
    cf: str
    cluster_id: int | None
    store_id: int | None
    window: KeyRange | None
    tables: str
    is_lacking: bool
    br_scope: str = ""
    """`cluster` or `selected` for br's backups of tables."""

    @classmethod
    def of(cls, backup: BackupSummary) -> RetentionGroup:
        """A backup's group."""
        facts = backup.facts
        return cls(
            facts.mode,
            facts.cf,
            facts.cluster_id,
            facts.store_id,
            facts.window,
            facts.tables,
            facts.is_lacking,
            ""
            if facts.br_tables is None
            else "selected"
            if facts.scope.is_br_subset
            else "cluster",
        )


def time_of(backup: BackupSummary) -> datetime:
    """When the data was as the backup has it: its end, or if that is unknown when it was made."""
    return to_datetime(_end_ts(backup))


def _end_ts(backup: BackupSummary) -> int:
    if backup.facts.end_ts:
        return backup.facts.end_ts
    return compose(int(backup.created * 1000)) if 0 < backup.created < _MAX_SECONDS else 0


def _reach(backup: BackupSummary) -> int:
    """Up to when it takes the place of others: what came later, they may have and it has not."""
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
) -> list[Verdict]:
    """Judge the finished backups, oldest first, no backup before what it builds on.

    `unfinished` are runs that may be resumed: what those build on stays too. With `store_id`, all
    that is not of that store stays. `held` tells by name why a backup cannot go now, which is in
    unix seconds.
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
    for backups in groups.values():
        backups.sort(key=partial(_newness, chains), reverse=True)
        for backup, why in _kept_by_rules(backups, policy):
            reasons.setdefault(backup.name, []).append(why)
        for backup, why, warning in _kept_for_tables(backups, policy, was_dropped):
            if backup.name not in reasons:
                reasons[backup.name], warnings[backup.name] = [why], warning
    for backup in unfinished:
        base = chains.find_base(backup)
        if base is not None:
            reasons.setdefault(base.name, []).append(f"unfinished {backup.name} builds on it")
    for name, why in (held or {}).items():
        reasons.setdefault(name, []).append(why)
    # Youngest first, as a base never stands behind what builds on it.
    for backup in reversed(finished):
        base = chains.base_of(backup)
        if backup.name in reasons and base is not None:
            reasons.setdefault(base.name, []).append(f"{backup.name} builds on it")
            warnings.pop(base.name, None)
    return [
        Verdict(backup, tuple(reasons.get(backup.name, ())), warnings.get(backup.name, ""))
        for backup in finished
    ]


def _kept_for_tables(
    newest_first: list[BackupSummary], policy: RetentionPolicy, was_dropped: WasDropped
) -> Iterator[tuple[BackupSummary, str, str]]:
    """Apply the rules to each scope of br's backups, among the backups that cover that scope.

    Yield each backup that is kept, the reason, and a warning if a table may have been dropped.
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
            yield backup, f"{why} for {scope.describe()}", warning


def _why_not_judged(chains: Chains, backup: BackupSummary, store_id: int | None, now: float) -> str:
    """Why a backup stays whatever the rules say, and counts for none; empty if they decide."""
    if why := why_not_restorable(chains, backup):
        return why
    if backup.facts.is_partial:
        return "partial, perhaps all there is; bkctl delete removes it"
    if store_id is not None and not backup.is_of(store_id):
        return "of another store"
    if time_of(backup).timestamp() > now + _AHEAD:
        return "ends in the future, by the clock here; bkctl delete removes it"
    return ""


def why_not_restorable(chains: Chains, backup: BackupSummary) -> str:
    """Why nothing can be restored from a finished backup; empty if something can."""
    if backup.state is BackupState.LOG:
        return "a br log backup, never pruned; br log truncate shortens it"
    if backup.state is BackupState.ENCRYPTED:
        return backup.remark
    if not backup.is_complete:
        return f"damaged, never removed: {backup.remark or 'it cannot be read'}"
    if chains.is_orphan(backup):
        return "what it builds on is missing, it cannot be restored; never removed"
    for base in chains.chain_of(backup):
        if not base.is_complete:
            return f"builds on {base.name}, which is damaged; never removed"
    return ""


def _newness(chains: Chains, backup: BackupSummary) -> tuple[object, ...]:
    """Of backups that end together a full one counts as the newest: it needs no other."""
    recency = _reach(backup), chains.store_state(backup), backup.as_of, _end_ts(backup)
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
    for name, count, period_of in periods:
        kept = _newest_of_periods(newest_first, count, period_of, _reach)
        for number, (period, backup) in enumerate(kept.items(), 1):
            yield backup, f"{name} {number} of {count} ({period})"
        names = {backup.name for backup in kept.values()}
        if keeps_oldest and len(kept) < count and newest_first[-1].name not in names:
            yield newest_first[-1], f"oldest, while {name} is below {count}"
        # Deletes leave nothing that would prove a later time: each night may have another state.
        unproven = [
            backup
            for backup in sorted(newest_first, key=_end_ts, reverse=True)
            if period_of(to_datetime(_reach(backup))) != period_of(time_of(backup))
        ]
        for period, backup in _newest_of_periods(unproven, count, period_of, _end_ts).items():
            if backup.name not in names:
                yield backup, f"{name}, by its end ({period})"
    if policy.within is not None:
        newest = to_datetime(_reach(newest_first[0]))
        for backup in newest_first:
            if (newest - to_datetime(_reach(backup))).total_seconds() <= policy.within:
                yield backup, "within the span of the newest"


def _newest_of_periods(
    newest_first: Iterable[BackupSummary],
    count: int,
    period_of: Callable[[datetime], str],
    ts_of: Callable[[BackupSummary], int],
) -> dict[str, BackupSummary]:
    """The newest backup of each of the latest periods that have any, `count` at most."""
    found: dict[str, BackupSummary] = {}
    for backup in newest_first:
        period = period_of(to_datetime(ts_of(backup)))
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
