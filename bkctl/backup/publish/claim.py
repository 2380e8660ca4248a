"""Reserve a backup's directory, or reopen an unfinished backup and keep its valid ranges."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from bkctl.backup.incremental.admission import sites_of
from bkctl.backup.publish.report import capture_lineages
from bkctl.backup.publish.resume import (
    BY_TABLE,
    build_resume_settings,
    check_same_settings,
    lacks_seal,
    lost_settings,
    reseal_claim,
    was_any_store_reverted,
)
from bkctl.backup.state import BackupSetup, Claimed
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import StoreLineage
from bkctl.repository.backup_dir.sealed_claim import seal_claim
from bkctl.source.checkpoints import claim_info, keep_finished
from bkctl.source.model.context import ReadPlan
from bkctl.verdict.notice import Notify


def claim_directory(setup: BackupSetup, read: ReadPlan, notify: Notify) -> Claimed:
    """Reserve the name of a new backup, or reopen the incomplete backup that is being resumed.

    Return the backup's directory with its reusable checkpoints.
    """
    request = setup.request
    backup_dir = BackupDir(setup.storage, setup.name)
    settings = build_resume_settings(
        request, setup.scope, setup.stores.ident.cluster_id, setup.store_id, setup.base.name
    )
    if setup.has_schemas:
        settings[BY_TABLE] = True
    if read.lost or read.uncertain:
        settings |= lost_settings((*read.lost, *read.uncertain))
    if not setup.resumes:
        lineages = capture_lineages(setup)
        claim = _new_claim(setup, settings, lineages)
        backup_dir.claim(seal_claim(claim, setup.name, setup.storage.meta_cipher))
        return Claimed(backup_dir, [], lineages)
    check_same_settings(backup_dir, settings)
    if lacks_seal(backup_dir):
        reseal_claim(backup_dir, _new_claim(setup, settings, capture_lineages(setup)))
    was_reverted = was_any_store_reverted(backup_dir.read_claim(), setup.stores)
    if was_reverted:
        notify(
            f"the store {setup.stores.path} was replaced with an older copy after backup "
            f"{setup.name} started, so the interrupted backup's progress is discarded and the "
            "entire store is read again; check that --db is the store's current data directory"
        )
    finished = keep_finished(
        setup.storage,
        backup_dir,
        () if was_reverted else read.plan.ranges,
        setup.scope.has_plain_keys,
        replica_statuses=setup.stores.replica_statuses,
        written_at=max(source.written_at for source in setup.stores.sources),
    )
    return Claimed(backup_dir, finished, () if finished else capture_lineages(setup))


def _new_claim(
    setup: BackupSetup, settings: Mapping[str, object], lineages: Iterable[StoreLineage]
) -> bytes:
    sites = {each.store_id: each.site for each in sites_of(setup.stores)}
    return claim_info("backup", settings, lineages, store=str(setup.stores.path), sites=sites)
