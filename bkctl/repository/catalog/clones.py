"""Tell which backups are of a clone, which has run beside the cluster that owns the repository.

A cluster that replaces another looks like a clone at first. They differ only in that the original
of a clone goes on taking writes. Once a backup has seen that, it records a marker, because `prune`
will remove the evidence. A marker is the ID of a cluster, or the site of one of its stores.

The original may have returned for only one backup, or may fail later. So a marker lapses while the
original misses its runs, and ends once the marked cluster has then taken three backups in a row.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import groupby, pairwise, permutations
from statistics import median_low

from msgspec.structs import replace

from bkctl.codec.tso import compose
from bkctl.repository.catalog.entries.claim import StoreSite
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.latest import series_key

_RUNS_OF_A_SUCCESSOR = 3
_DAY = compose(86_400_000)
_RECENT_RUNS = 6


def is_marked(markers: Collection[str], cluster_id: int | None, sites: Sequence[StoreSite]) -> bool:
    """Return whether the markers name this cluster, or most of these sites."""
    return str(cluster_id) in markers or 2 * sum(e.site in markers for e in sites) > len(sites)


def has_taken_over(backups: Iterable[BackupSummary]) -> bool:
    """Return whether so many backups of a newcomer came in a row that it may be the successor."""
    runs = Counter(map(series_key, backups))
    return max(runs.values(), default=0) >= _RUNS_OF_A_SUCCESSOR


def has_lapsed(originals: Iterable[BackupSummary], ts: int) -> bool:
    """Return whether the job that took `originals` has missed two runs, and two days, by `ts`."""
    runs: list[int] = []
    for end in sorted((each.as_of for each in originals), reverse=True):
        # The backups of one night, such as those of several stores, are one run.
        if not runs or runs[-1] - end >= _DAY // 2:
            runs.append(end)
    pauses = [later - earlier for later, earlier in pairwise(runs[:_RECENT_RUNS])]
    period = max(median_low(pauses or [0]), _DAY)
    # A job may rest on weekends. Its last pause does not count, because that can be the failover.
    weekend = min(max(pauses[1:], default=0), 3 * _DAY)
    return not runs or 2 * (ts - runs[0]) > max(5 * period, 2 * weekend + _DAY)


def with_clones_marked(
    markers: Collection[str], backups: Sequence[BackupSummary]
) -> Iterable[BackupSummary]:
    """Return `backups`, with `is_clone` set in those of clusters that do not own the repository."""
    marked = {e.name for e in backups if is_marked(markers, e.facts.cluster_id, e.sites)}
    whole = sorted((each for each in backups if each.is_whole), key=lambda each: each.as_of)
    runs = [list(run) for is_own, run in groupby(whole, lambda e: e.name in marked) if is_own]
    originals = (each for each in whole if each.name not in marked)
    if (
        runs
        and (newest := whole[-1]).name in marked
        and (has_taken_over(runs[-1]) or has_lapsed(originals, newest.as_of))
    ):
        own = {e.name for e in backups if e.facts.cluster_id == newest.facts.cluster_id} & marked
        marked = {each.name for each in backups if each.is_complete} - own
    elif any(map(has_taken_over, runs)):
        marked = set()
    return (replace(each, is_clone=each.name in marked) for each in backups)


def cloned_clusters(backups: Iterable[BackupSummary]) -> set[tuple[int, int]]:
    """Return (original, clone) for the cluster IDs of which the second has joined the first."""
    jobs: dict[object, dict[int, list[BackupSummary]]] = {}
    for each in sorted(backups, key=lambda backup: backup.as_of):
        facts = each.facts
        is_by_bkctl = each.claim and each.claim.mode
        if each.is_whole and facts.cluster_id and is_by_bkctl and not each.is_clone:
            job = jobs.setdefault((facts.mode, facts.window, facts.tables), {})
            job.setdefault(facts.cluster_id, []).append(each)
    return {
        (one, other)
        for job in jobs.values()
        for one, other in permutations(job, 2)
        if _has_outlived(job[one], job[other])
    }


def _has_outlived(original: Sequence[BackupSummary], newcomer: Sequence[BackupSummary]) -> bool:
    """Return whether the first cluster has kept running after the newcomer's first backup."""
    first = newcomer[0]
    before = [each for each in original if each.as_of < first.as_of]
    # The disks of a dead cluster can be backed up again, but its recovery point stays.
    since = (e for e in original if e.facts.reach > first.as_of and e.created > first.created)
    if not before or (returned := next((e for e in since if e.facts.through), None)) is None:
        return False
    was_revived = before[-1].facts.stopped and not returned.facts.stopped
    return not (was_revived or has_taken_over(e for e in newcomer if e.as_of < returned.as_of))
