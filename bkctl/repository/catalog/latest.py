"""The rules by which `latest` and `--at` choose among backups of different scopes and states."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import combinations, permutations
from typing import TYPE_CHECKING

from bkctl.errors import UsageError
from bkctl.repository.backup_dir.table_scope import describe_tables
from bkctl.repository.catalog.entries.summary import BackupFacts, BackupSummary
from bkctl.verdict.notice import Message, routine

if TYPE_CHECKING:
    from bkctl.tidb.table_filter import TableFilter


class AmbiguousChoiceError(UsageError):
    """Raised if `latest` or `--at` can mean several backups of different data."""

    def __init__(self, where: str, reason: str) -> None:
        super().__init__(f"{where}: {reason}")
        self.reason = reason


def series_key(backup: BackupSummary) -> tuple[object, ...]:
    """Return a grouping key that is equal for backups of the same data, as from one cron job."""
    return backup.facts.store_id if backup.facts.br_tables is None else None, *_data_key(backup)


def _data_key(backup: BackupSummary) -> tuple[object, ...]:
    """Return `series_key` without the store."""
    facts, selected = backup.facts, None
    if (tables := facts.br_tables) is not None and not tables.is_cluster:
        selected = tables.database_keys, tables.tables[0].name if len(tables.tables) == 1 else ""
    window = facts.window if facts.scope.has_key_limits else None
    cf = (facts.cf or "default") if facts.mode == "raw" else ""
    return facts.cluster_id, facts.mode, cf, window, facts.tables, selected, backup.is_clone


def rescaled_series(backups: Iterable[BackupSummary]) -> set[tuple[object, ...]]:
    """Return the `series_key` of each job whose cluster has grown from one store, or shrunk to one.

    A later backup then has the same data, and the two jobs were not taking turns. If one store has
    replaced another, only TiKV's confirmation shows that the new one has the cluster's data.
    """
    by_series: dict[tuple[object, ...], list[BackupSummary]] = {}
    for each in sorted(backups, key=lambda each: each.as_of):
        if each.is_whole and each.facts.cluster_id and each.facts.br_tables is None:
            by_series.setdefault(series_key(each), []).append(each)
    return {
        series_key(old[-1])
        for old, new in permutations(by_series.values(), 2)
        if _data_key(old[-1]) == _data_key(new[-1])
        and any(_succeeds(each.facts, old[-1].facts) for each in new)
        and not any(old[-2:][0].as_of <= e.as_of <= old[-1].as_of for e in new)
    }


def _succeeds(new: BackupFacts, old: BackupFacts) -> bool:
    is_of_cluster = None in (old.store_id, new.store_id) or new.confirmed > 0
    return is_of_cluster and new.reach > old.reach and not new.is_lacking


def replaced_clusters(
    backups: Iterable[BackupSummary], concurrent: Collection[tuple[int, int]] = ()
) -> set[int]:
    """Return the IDs of the clusters whose backups all precede those of another cluster.

    `concurrent` has the `concurrent_clusters` of backups that may have been deleted since.
    """
    return {
        one if own[1] < theirs[0] else other
        for (one, own), (other, theirs) in combinations(_cluster_times(backups), 2)
        if (own[1] < theirs[0] or theirs[1] < own[0]) and (one, other) not in concurrent
    }


def later_clusters(backups: Iterable[BackupSummary], cluster_id: int | None) -> frozenset[int]:
    """Return the IDs of the clusters that were first backed up after the last backup of one."""
    times = dict(_cluster_times(backups))
    last = times[cluster_id][1] if cluster_id is not None and cluster_id in times else 0
    return frozenset(other for other, (first, _) in times.items() if first > last)


def rotated_series(backups: Iterable[BackupSummary]) -> set[tuple[int | None, str]]:
    """Return (cluster ID, ID of the series) for the series that have moved on to another key.

    The ID of a scope depends on the key. So a key counts as rotated if another one came into use
    after its last backup, and has as many series, so that no job can have stopped unnoticed.
    """
    by_key: dict[tuple[int | None, str], list[BackupSummary]] = {}
    for each in backups:
        if each.is_whole and each.facts.series and not each.is_clone:
            by_key.setdefault((each.facts.cluster_id, each.facts.key_check), []).append(each)
    ids = {key: {each.facts.series for each in own} for key, own in by_key.items()}
    return {
        (old[0], series)
        for old, new in permutations(by_key, 2)
        if old[0] == new[0]
        and len(ids[old]) <= len(ids[new])
        and max(e.as_of for e in by_key[old]) < min(e.facts.key_since for e in by_key[new])
        for series in ids[old]
    }


def concurrent_clusters(backups: Iterable[BackupSummary]) -> set[tuple[int, int]]:
    """Return the pairs of clusters that were backed up side by side, with the lower ID first."""
    return {
        (one, other)
        for (one, own), (other, theirs) in combinations(_cluster_times(backups), 2)
        if own[1] >= theirs[0] and theirs[1] >= own[0]
    }


def _cluster_times(backups: Iterable[BackupSummary]) -> list[tuple[int, tuple[int, int]]]:
    """Return each cluster's ID with the times of its first and last backup, ordered by ID."""
    times: dict[int, list[int]] = {}
    for backup in backups:
        if backup.is_whole and backup.facts.cluster_id and not backup.is_clone:
            times.setdefault(backup.facts.cluster_id, []).append(backup.as_of)
    return sorted((cluster_id, (min(own), max(own))) for cluster_id, own in times.items())


def has_tables(backup: BackupSummary, wanted: TableFilter | None) -> bool:
    """Return whether a backup's key range and `--filter` are known to include the `wanted` tables.

    None means all tables. Limits that br applied are not considered.
    """
    scope = backup.facts.scope
    if wanted is None or scope.has_key_limits or not scope.filters:
        return not scope.has_own_limits
    own = wanted.of_recorded(backup.facts.filter_rules)
    return backup.facts.filter_rules == wanted.recorded or bool(own and own.includes(wanted))


def store_states(backups: Iterable[BackupSummary]) -> dict[str, int]:
    """Map each backup's name to a number that breaks ties when the newest backup is chosen.

    Two backups tie if they have the same committed transactions. Their data can still differ,
    because dropping tables, imports and GC change a store without a commit.

    The number is the sum of the stores' RocksDB sequence numbers, so larger means newer even if a
    clock was wrong. It is 0 if the tied backups are of different stores.
    """
    ties: dict[tuple[int | None, int], list[BackupSummary]] = {}
    for backup in backups:
        ties.setdefault((backup.facts.cluster_id, backup.facts.reach), []).append(backup)
    states = {}
    for tied in ties.values():
        stores = {frozenset(each.store_id for each in backup.facts.sequences) for backup in tied}
        for backup in tied:
            total = sum(each.sequence for each in backup.facts.sequences)
            states[backup.name] = total if len(stores) == 1 else 0
    return states


def without_br_subsets(backups: list[BackupSummary]) -> list[BackupSummary]:
    """Exclude br's backups of selected databases or tables, if a backup of all data is available.

    This keeps `latest` from choosing a backup of one database over a backup of the cluster.
    """
    if not any(backup.facts.scope.is_unlimited for backup in backups):
        return backups
    return [backup for backup in backups if not backup.facts.scope.is_br_subset]


def check_unambiguous(where: str, newest: BackupSummary, others: Sequence[BackupSummary]) -> None:
    """Raise AmbiguousChoiceError if `latest` is ambiguous among backups taken by br.

    That is the case if the newest backup has no database in common with one of the `others`.
    """
    tables = newest.facts.scope.tables
    if tables is None or tables.is_cluster:
        return
    for other in reversed(others):
        theirs = other.facts.scope.tables
        if theirs is None or not theirs.databases:
            continue
        if tables.database_keys.isdisjoint(theirs.database_keys):
            raise AmbiguousChoiceError(
                where,
                "cannot choose the latest backup, because the backups are of different "
                f"databases: {newest.name} has {tables.describe()}, and {other.name} has "
                f"{theirs.describe()}. Specify the backup by name; bkctl list shows them",
            )


def cluster_warnings(
    chosen: BackupSummary, oldest_first: Sequence[BackupSummary]
) -> Iterator[Message]:
    """Yield a warning if a backup of another cluster could have been chosen.

    It is routine if the chosen cluster has replaced the others, as after a rescue.
    """
    cluster_id = chosen.facts.cluster_id
    others = [each for each in oldest_first if each.facts.cluster_id not in (None, cluster_id)]
    if cluster_id and others:
        is_successor = {e.facts.cluster_id for e in others} <= replaced_clusters(oldest_first)
        yield (routine if is_successor else str)(
            f"using backup {chosen.name} of cluster {cluster_id}. The repository also has backups "
            f"of cluster {others[-1].facts.cluster_id}; to use the last backup of that cluster, "
            f"specify {others[-1].name}"
        )


def recovery_point_warnings(
    chosen: BackupSummary, oldest_first: Sequence[BackupSummary]
) -> Iterator[str]:
    """Yield a warning if a backup that ends later was skipped for its earlier recovery point.

    The recovery point is the time up to which a backup surely has all writes, and can be before
    its end timestamp.

    `oldest_first` are all backups that could have been chosen. The last backup of a crashed cluster
    can be such a backup, and still have writes that `chosen` does not have.
    """
    facts = chosen.facts
    skipped = [
        other
        for other in oldest_first
        if other.facts.scope == facts.scope
        and other.as_of > chosen.as_of
        and (other.facts.is_lacking or other.facts.reach < facts.reach)
    ]
    if skipped:
        newest = max(skipped, key=lambda other: other.as_of)
        why = "its recovery point is earlier or unknown; specify it by name to use it"
        if newest.report_damage:
            why = "its report.json is corrupt"
        yield (
            f"using backup {chosen.name}. Backup {newest.name} ends later and may have newer "
            f"writes, but {why}"
        )


def scope_warnings(chosen: BackupSummary, oldest_first: Sequence[BackupSummary]) -> Iterator[str]:
    """Yield warnings if the automatically chosen backup has other tables or keys than the rest.

    `oldest_first` are all backups that could have been chosen. There is a warning if a newer backup
    was skipped because it has only some tables or keys. There is also one if another backup may
    have data that `chosen` does not have.
    """
    scope, end_ts = chosen.facts.scope, chosen.facts.end_ts or 0
    others = [backup for backup in reversed(oldest_first) if backup.facts.scope != scope]
    for other in others:
        if (other.facts.end_ts or 0) > end_ts and not other.facts.scope.is_unlimited:
            yield (
                f"using backup {chosen.name}. Specify {other.name} by name to use that newer "
                f"backup, which has only {other.facts.scope.describe()}"
            )
            break
    for other in others:
        theirs = other.facts.scope
        if scope.tables is not None and theirs.tables is not None:
            missing = theirs.tables.tables_not_in(scope.tables)
            if missing and (other.facts.end_ts or 0) <= end_ts:
                yield (
                    f"using backup {chosen.name}, which does not have {describe_tables(missing)} "
                    f"of backup {other.name} (dropped since then, or left out by br's filter)"
                )
                return
        elif not scope.is_unlimited and (theirs.is_unlimited or scope.filters != theirs.filters):
            yield (
                f"using backup {chosen.name}. Backup {other.name} has a different scope; "
                f"{chosen.name} has only {scope.describe()}"
            )
            return
