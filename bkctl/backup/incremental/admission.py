"""Refuse the backups of a clone that has kept the schedule of the repository's cluster.

A restored copy has a new cluster ID; see `bkctl.repository.catalog.clones`. A clone of the disks
has the same IDs, so each backup records the site of each store: its host, address and directory.
New sites alone prove nothing, because stores move. Nor does another history, because a cluster can
be restored from disk snapshots, and because a fresh clone continues the last backup as well as the
original does. There are two proofs, each of which needs all common stores to be at other sites:

- These stores were running while the usual ones took writes, or have been backed up before and
  have taken writes since without following the usual ones. These are the clone.
- The usual stores have taken writes since a backup of the others, and do not descend from that
  backup. The others are the clone.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from hashlib import blake2b
from itertools import takewhile
from typing import TYPE_CHECKING

from bkctl.backup.incremental.lineage import was_replaced_with_older_copy
from bkctl.codec.tso import compose, physical_ms
from bkctl.errors import CorruptionError, StorageError, UsageError
from bkctl.process.files.reads import retried
from bkctl.repository.catalog.checks import CheckRecords
from bkctl.repository.catalog.clones import cloned_clusters, has_lapsed, has_taken_over, is_marked
from bkctl.repository.catalog.entries.claim import StoreSite
from bkctl.repository.catalog.entries.summary import MAX_CLOCK_SKEW, BackupSummary
from bkctl.repository.catalog.listing import Catalog, read_catalog
from bkctl.repository.catalog.loaded_chain import load_chain
from bkctl.source.store_identity import advertised_address
from bkctl.verdict.notice import Notify

if TYPE_CHECKING:
    from bkctl.raft.open_store import OpenStore
    from bkctl.raft.stores import Stores
    from bkctl.storage.base import Storage
    from bkctl.store.format.version_state import Lineage
    from bkctl.store.open_store import Source


def sites_of(stores: Stores) -> tuple[StoreSite, ...]:
    """Return where each store is."""
    known = (each for each in stores.sources if each.ident.store_id)
    return tuple(StoreSite(each.ident.store_id, each.run_on_host(_site)) for each in known)


def admit(stores: Stores, end_ts: int, storage: Storage, notify: Notify) -> Catalog | None:
    """Record any clone that has become evident, and raise UsageError if `stores` are one.

    `end_ts` is the end of their backup. Return the repository's catalog, unless it cannot be read
    or a new record has outdated it.
    """
    cluster_id, sites, records = stores.ident.cluster_id, sites_of(stores), CheckRecords(storage)
    try:
        catalog = read_catalog(storage, fills_cache=True, trusts_cache=True)
    except (StorageError, UsageError):
        return None  # A full backup needs no listing, and the choice of a base reports the error.
    whole = [each for each in catalog.backups if each.is_whole]
    backups = [e for e in whole if not (e.is_clone and _is_marked(catalog.clones, e))]
    found = set[str]()
    if not is_marked(catalog.clones, cluster_id, sites):
        is_shared = any(each.facts.cluster_id != cluster_id for each in backups)
        if is_shared and not catalog.checks_error:
            found = set(map(str, records.newcomers(cloned_clusters(backups)) & {cluster_id}))
        same_ids = [each for each in backups if each.facts.cluster_id == cluster_id]
        found |= {each.site for each in _cloned_sites(stores, sites, storage, same_ids, notify)}
    try:
        records.add_clones(found)
    except StorageError as e:
        notify(f"a clone of a cluster also backs up to {storage.url}, which is not recorded: {e}")
    markers = catalog.clones | found
    is_accepted = not found and any(_is_marked(markers, each) for each in backups)
    if is_marked(markers, cluster_id, sites) and not is_accepted:
        now = compose(int(time.time() * 1000))
        if not has_lapsed(
            (e for e in whole if not _is_marked(markers, e)), min(end_ts or now, now)
        ):
            raise UsageError(
                f"{storage.url}: cannot back up these stores of cluster {cluster_id} here: the "
                "repository belongs to another cluster, which has been running beside them, as the "
                "original of a clone or a restored copy does. Specify another --storage, or remove "
                "this job from the clone's schedule. If these stores have replaced that cluster, "
                "they are accepted once it has missed two runs"
            )
        notify(
            f"{storage.url}: the cluster that has owned the repository has missed its backups, so "
            "these stores take over, and 'latest' means them. If they are only a clone, give their "
            "job another --storage, and delete this backup"
        )
    return None if found else catalog


def _is_marked(markers: Collection[str], backup: BackupSummary) -> bool:
    return is_marked(markers, backup.facts.cluster_id, backup.sites)


def _cloned_sites(
    stores: Stores,
    sites: Sequence[StoreSite],
    storage: Storage,
    backups: Sequence[BackupSummary],
    notify: Notify,
) -> Collection[StoreSite]:
    """Return the sites of a clone of the disks. `backups` have the cluster ID of `stores`."""
    ids = {each.store_id for each in sites}
    history = sorted(
        (
            each
            for each in backups
            if not each.facts.is_merged and any(e.store_id in ids for e in each.facts.sequences)
        ),
        key=lambda each: each.created,
    )
    others = [*takewhile(lambda e: e.sites and not _is_at(e, sites), reversed(history))][::-1]
    if not others:
        return ()
    earlier, newest = history[: -len(others)], others[-1]
    recorded = _lineages(storage, newest)
    common = [each for each in stores.sources if each.ident.store_id in recorded]
    if not common:
        return ()
    own = [each for each in earlier if _is_at(each, sites)]
    if not own:
        ran_beside = (_ran_beside(each, recorded[each.ident.store_id], newest) for each in common)
        return sites if _is_usual(history, newest.sites) and all(ran_beside) else ()
    is_active = any(each.is_live or each.written_at > others[0].created for each in common)
    if not is_active or not _has_diverged(common, recorded):
        return ()
    if _has_diverged(common, _lineages(storage, own[-1])):
        return ()  # These stores were restored from disk snapshots, or are an old copy.
    if _is_usual(history[: history.index(own[0])], newest.sites):
        if newest.facts.reach <= own[0].as_of:
            return ()  # The disks that these stores came from were backed up again.
        if not has_taken_over(own):
            return sites
    elif _is_usual(earlier, sites) and not has_taken_over(others):
        return {site for each in others for site in each.sites}
    notify(
        f"backup {newest.name} is of another copy of these stores, with other writes, so 'latest' "
        "can mean either. Give the clone's job another --storage, and delete its backups here"
    )
    return ()


def _is_at(backup: BackupSummary, sites: Sequence[StoreSite]) -> bool:
    return not set(backup.sites).isdisjoint(sites)


def _is_usual(history: Sequence[BackupSummary], sites: Sequence[StoreSite]) -> bool:
    """Return whether the last two backups are of `sites`, because one could be a clone's."""
    return bool(history) and all(_is_at(each, sites) for each in history[-2:])


def _lineages(storage: Storage, backup: BackupSummary) -> dict[int, Lineage]:
    with suppress(CorruptionError):  # A corrupt backup proves nothing.
        return {e.store_id: e.lineage for e in load_chain(storage, [backup]).links[0].lineages}
    return {}


def _ran_beside(store: OpenStore, recorded: Lineage, backup: BackupSummary) -> bool:
    """Return whether a store was running with another MANIFEST before `backup`'s recovery point."""
    if not (store.is_live and backup.facts.through):
        return False
    before = physical_ms(backup.facts.reach) / 1000 - MAX_CLOCK_SKEW
    return store.run_on_host(_has_older_manifest, recorded, before)


def _has_diverged(stores: Sequence[OpenStore], recorded: dict[int, Lineage]) -> bool:
    """Return whether any store provably does not descend from its recorded state."""
    return any(
        each.run_on_host(_is_no_descendant, recorded[each.ident.store_id])
        for each in stores
        if each.ident.store_id in recorded
    )


def _site(source: Source) -> str:
    place = socket.gethostname(), advertised_address(source.path), str(source.path.absolute())
    return blake2b(ascii((source.ident.cluster_id, *place)).encode(), digest_size=12).hexdigest()


def _has_older_manifest(source: Source, recorded: Lineage, before: float) -> bool:
    # RocksDB writes CURRENT whenever it starts a MANIFEST, as it does at each start.
    started = retried((source.path / "CURRENT").stat).st_mtime
    return started < before and source.moves_since(recorded) is None


def _is_no_descendant(source: Source, recorded: Lineage) -> bool:
    own, theirs = source.lineage.manifest, recorded.manifest
    # File numbers only grow, and an SST file never changes.
    return (
        (len(own), own) < (len(theirs), theirs)
        or any(recorded.files.get(n, size) != size for n, size in source.lineage.files.items())
        or was_replaced_with_older_copy(source, recorded)
    )
