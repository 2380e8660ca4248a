"""Record the names and IDs of an API V2 cluster's keyspaces, which only PD stores."""

from __future__ import annotations

from msgspec import structs

from bkctl.backup.state import BackupSetup
from bkctl.errors import UsageError
from bkctl.regions.keyspace import Keyspace, merge_keyspaces
from bkctl.repository.backup_dir.report import Report
from bkctl.source.model.base import BaseBackup
from bkctl.store.datadir.store_ident import API_V2
from bkctl.verdict.notice import Notify


def read_keyspaces(setup: BackupSetup, notify: Notify) -> tuple[Keyspace, ...]:
    """Return the cluster's keyspaces, or none if they are unknown; warn if PD fails.

    PD never renames a keyspace or reuses an ID, so the list also holds for an earlier time.
    """
    cluster, ident = setup.request.cluster, setup.stores.ident
    if cluster is None or ident.api_version != API_V2:
        return ()
    from bkctl.clients.pd_http.keyspace_names import check_cluster_id, fetch_keyspaces

    try:
        check_cluster_id(cluster.pd, ident.cluster_id, cluster.tls)
        return fetch_keyspaces(cluster.pd, cluster.tls)
    except UsageError as e:
        notify(f"cannot record the keyspace names: {e}. To restore this backup, use keyspace IDs")
        return ()


def with_keyspaces(
    report: Report, found: tuple[Keyspace, ...], base: BaseBackup, api_version: int
) -> Report:
    """Return the report with the base's keyspaces and those `found` in PD, or else a note."""
    if api_version != API_V2:
        return report
    inherited = () if base.chain is None else base.chain.keyspaces
    report = structs.replace(report, keyspaces=merge_keyspaces((inherited, found)))
    if found:
        return report
    which = "the names of keyspaces newer than the base backup" if inherited else "keyspace names"
    note = (
        f"{which} are not recorded, because only PD has them, so a restore cannot check them; "
        "back up with --pd, or keep the output of pd-ctl keyspace list"
    )
    return structs.replace(report, notes=(*report.notes, note))
