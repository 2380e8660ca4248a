"""Act on the repository's findings about replicas and clones, and record corrupt base backups."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from bkctl.backup.request import BackupRequest
from bkctl.errors import CorruptionError, UsageError
from bkctl.keys import ALL_KEYS, KeySet
from bkctl.repository.backup_dir.encryption import check_key
from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.catalog.checks import (
    NOT_RECORDED,
    CheckRecords,
    FindingKind,
    OpenFinding,
    backup_subject,
    replicas_subject,
)
from bkctl.repository.catalog.listing import open_backup
from bkctl.repository.read.file_index import BackupRef, FileIndex
from bkctl.source.model.base import BaseBackup
from bkctl.source.stores import StoreSource
from bkctl.storage.base import DeniedError, Storage
from bkctl.store.datadir.store_ident import StoreIdent
from bkctl.verdict.notice import Notify

if TYPE_CHECKING:
    from bkctl.codec.encryption.cipher import Cipher


def follow_replica_findings(
    request: BackupRequest, source: StoreSource, storage: Storage
) -> tuple[OpenFinding, ...]:
    """Save the result of this backup's replica comparison, or return the findings of earlier ones.

    If there are any, the replicas must be compared before this backup. Raise UsageError if the only
    store to back up is one that has differed.
    """
    cluster_id, notify = source.stores.ident.cluster_id, source.context.notify
    if (replicas := source.request.replicas) is not None:
        try:
            replicas.record(
                CheckRecords(storage), cluster_id, hides_keys=request.cipher is not None
            )
        except DeniedError as e:
            notify(f"{NOT_RECORDED}: {e}")
    elif len(source.stores.sources) == 1:
        ident, keys = source.stores.ident, request.scope.asked
        check_not_outvoted(storage, ident, keys, notify, is_last_resort=request.allow_minority)
    else:
        return replica_findings(storage, cluster_id, notify)
    return ()


def check_not_outvoted(
    storage: Storage,
    ident: StoreIdent,
    keys: KeySet,
    notify: Notify,
    *,
    is_last_resort: bool = False,
) -> None:
    """Raise UsageError if an earlier check found that this store's `keys` differ from the majority.

    Only warn if the store `is_last_resort`: the user has accepted a backup without a quorum.
    """
    findings = replica_findings(storage, ident.cluster_id, notify)
    own = [each for each in findings if ident.store_id in each.stores and keys.meets(each.keys)]
    if not own:
        return
    message = (
        f"an earlier comparison found wrong data on store {ident.store_id} ({own[0].message}), "
        "which a backup would copy; remove the store, or back up all stores in one command"
    )
    if not is_last_resort:
        raise UsageError(
            f"{message}. If it is the only store left, back it up without --part, with "
            "--allow-minority"
        )
    notify(message)


def replica_findings(storage: Storage, cluster_id: int, notify: Notify) -> tuple[OpenFinding, ...]:
    """Return the differences between a cluster's replicas that earlier comparisons have found."""
    try:
        return CheckRecords(storage).findings(replicas_subject(cluster_id))
    except DeniedError as e:
        notify(
            f"the findings of earlier comparisons of the replicas are unknown: {e}. Allow this "
            "user to read .bkctl-checks in the repository"
        )
        return ()


def record_base_damage(
    storage: Storage,
    base: BaseBackup,
    cipher: Cipher | None,
    message: str,
    notify: Notify,
) -> None:
    """Warn of the corrupt file of a base backup that `message` names, and record the finding."""
    notify(
        f"{message}. The affected ranges were saved in full, but a restore may still need that "
        "file; take another backup, which will not build on it"
    )
    for backup in base.chain.backups if base.chain else ():
        try:
            names = _corrupt_files(storage, cipher, backup, message)
            found = [
                OpenFinding(FindingKind.FILES, f"{name}: is not valid", time.time(), name)
                for name in names
            ]
            CheckRecords(storage).update(backup_subject(backup.name, backup.sha256), found)
        except (DeniedError, UsageError) as e:
            notify(f"{NOT_RECORDED}: {e}")


def _corrupt_files(
    storage: Storage, cipher: Cipher | None, backup: BackupRef, message: str
) -> list[str]:
    """Return the files of `backup` that `message` names; raise UsageError if the key is wrong."""
    try:
        files = FileIndex(storage, backup).files(ALL_KEYS.ranges[0])
        named = [file for file in files if file.name in message]
    except CorruptionError:
        return [META_NAME]
    backup_dir = open_backup(storage, backup.name)
    check_key(backup_dir.where, backup_dir.open_file, named, cipher)
    return [file.name for file in named]
