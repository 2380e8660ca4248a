"""Find the base backup and the start timestamp that `--incremental` or `--start-ts` selects."""

from __future__ import annotations

from msgspec.structs import replace

from bkctl.backup.incremental.base_selection import (
    BackupIdentity,
    find_base,
    find_base_of_window,
    key_warnings_of_full,
)
from bkctl.backup.plaintext import (
    catalog_if_readable,
    check_earlier_backups,
    describe_unchecked_key,
)
from bkctl.backup.request import BackupRequest
from bkctl.mvcc.entries.raw_digest import ContentHash
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.catalog.entries.claim import join_rules, settings_in
from bkctl.repository.catalog.listing import Catalog
from bkctl.source.model.base import BaseBackup
from bkctl.source.model.scope import Scope
from bkctl.storage.base import Storage
from bkctl.verdict.notice import Notify


def build_backup_identity(
    request: BackupRequest, scope: Scope, cluster_id: int, store_id: int
) -> BackupIdentity:
    """Return the identity used to find earlier backups of the same data.

    `store_id` is 0 for a backup of several stores.
    """
    cf = scope.family if scope.is_raw else ""
    key_check = request.cipher.check_value if request.cipher else ""
    tables = join_rules(request.filter_rules)
    return BackupIdentity(
        store_id,
        cluster_id,
        scope.window,
        scope.mode,
        cf,
        scope.api_version,
        key_check,
        tables,
        request.asks_for_plaintext,
        request.cipher.check_values if request.cipher else (),
    )


def find_start(
    request: BackupRequest,
    scope: Scope,
    subject: BackupIdentity,
    storage: Storage,
    notify: Notify = lambda message: None,
    catalog: Catalog | None = None,
) -> BaseBackup:
    """Find the earlier backup that a new backup continues from, and so its start timestamp.

    The result has an empty name if there is no such base backup. `subject` identifies the cluster,
    store and keys being backed up. `notify` receives a warning if the repository is damaged, or if
    `--start-ts` matches no existing backup. `catalog` is that of `storage`, if it has been read.

    Raise UsageError if the cluster's newest backup is encrypted, and the request lacks its key.
    """
    errors: list[Exception] = []
    if catalog := catalog or catalog_if_readable(storage, on_error=errors.append):
        check_earlier_backups(request, catalog, subject.cluster_id)

    def find(kept: str = "") -> BaseBackup:
        """Choose the base; the backup named `kept` is eligible even if its chain is corrupt."""
        if scope.start_ts and not request.incremental:
            return find_base_of_window(storage, subject, request, scope, kept, catalog)
        if not request.incremental:
            return BaseBackup(0, "", "", warnings=key_warnings_of_full(storage, subject, catalog))
        empty = None  # the digest of a RawKV range without keys
        if scope.has_plain_keys:
            empty = ContentHash(request.cipher.content_key if request.cipher else b"").digest()
        return find_base(storage, subject, scope.end_ts, request.full_every, empty, kept, catalog)

    base = find()
    if base.warnings and request.resume and request.name:
        kept = settings_in(BackupDir(storage, request.name).read_claim() or b"").get("base")
        if kept and kept != base.name and (base := find(kept)).name == kept:
            notify(
                f"{request.name} is resumed on {kept}, whose chain has been found corrupt since, "
                "so it may not restore; take a new backup afterwards"
            )
    if errors and request.cipher is not None:
        unchecked = describe_unchecked_key(request.cipher, errors[0])
        base = replace(base, warnings=(*base.warnings, unchecked))
    for warning in base.warnings:
        notify(warning)
    return base
