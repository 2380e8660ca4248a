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
from bkctl.codec.tso import format_ts
from bkctl.mvcc.entries.raw_digest import ContentHash
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.catalog.listing import Catalog
from bkctl.repository.catalog.summary import join_rules, settings_in
from bkctl.source.model.base import BaseBackup
from bkctl.source.model.scope import Scope
from bkctl.storage.base import Storage
from bkctl.verdict.notice import Notify

# A scheduled job may start early by this fraction of its time range. For a day, that is 72 minutes,
# which includes the change to daylight saving time.
_SLACK_DIVISOR = 20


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
        if not request.incremental:
            return _find_base_at_start_ts(request, scope, subject, storage, notify, kept, catalog)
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


def _find_base_at_start_ts(
    request: BackupRequest,
    scope: Scope,
    subject: BackupIdentity,
    storage: Storage,
    notify: Notify,
    kept: str,
    catalog: Catalog | None,
) -> BaseBackup:
    """Return the backup that ends at an explicit `--start-ts`; warn if there is none."""
    if not (start_ts := scope.start_ts):
        return BaseBackup(0, "", "", warnings=key_warnings_of_full(storage, subject, catalog))
    slack = (scope.end_ts - start_ts) // _SLACK_DIVISOR if request.start_by_clock else None
    base = find_base_of_window(storage, subject, start_ts, slack, kept, catalog)
    if base.start_ts and not base.name:
        notify(
            f"no complete backup of this data ends at --start-ts {start_ts} "
            f"({format_ts(start_ts)}), so this incremental backup has no base and cannot be "
            "restored alone; use --incremental instead of --start-ts to continue from the newest "
            "backup"
        )
    return base
