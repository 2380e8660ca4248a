"""Add to the report of a new encrypted backup what the catalog needs to know about it later."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from bkctl.errors import CorruptionError, UsageError
from bkctl.repository.backupmeta.authenticated_meta import Trust
from bkctl.repository.catalog.adoption import record_adoptions, unauthenticated_in
from bkctl.repository.catalog.chain_coverage import link_of
from bkctl.repository.catalog.entries.claim import parse_claim
from bkctl.repository.catalog.entries.scope import BackupScope, series_id
from bkctl.repository.catalog.entries.summarize import scope_of_run
from bkctl.repository.catalog.entries.summary import BackupSummary
from bkctl.repository.catalog.listing import Catalog, read_catalog
from bkctl.repository.catalog.restorability.restore_checks import RestoreChecks
from bkctl.storage.base import DeniedError, NoSpaceError, NotFoundError

if TYPE_CHECKING:
    from bkctl.repository.backup_dir.directory import BackupDir
    from bkctl.repository.backup_dir.report import Report
    from bkctl.repository.backupmeta.meta import BackupMeta


def with_catalog_fields(backup_dir: BackupDir, meta: BackupMeta, report: Report) -> Report:
    """Return the report to publish, and record its adoptions.

    Without a key, it is unchanged, and nothing is read.
    """
    storage = backup_dir.storage
    if storage.meta_cipher is None or storage.is_overlay(backup_dir.name):
        return report
    catalog = Catalog.of(storage.url, ())
    with suppress(DeniedError, NotFoundError, UsageError):  # A full backup needs no listing.
        catalog = read_catalog(storage, fills_cache=True, trusts_cache=True)
    scope = scope_of_run(report, parse_claim(backup_dir.read_claim()))
    series = series_id(storage.meta_cipher, scope.key_range, scope.filters)
    earlier = [each for each in catalog.backups if each.facts.adoption_id]
    peers = {e.facts.short_hash for e in earlier if series and e.facts.scope == scope}
    sources = _chain_of(catalog, report.merged_sha256)
    adopted = _to_adopt(catalog, earlier, storage.meta_cipher.check_value)
    with suppress(DeniedError, NoSpaceError):  # The report has them too.
        record_adoptions(storage, adopted)
    # The IDs of deleted backups stay, for copies that keep them longer. Their names become free.
    entries = catalog.adoptions.ids.union(*((e.facts.adoption_id, e.subject) for e in adopted))
    return replace(
        report,
        adopted=tuple(sorted(entries)),
        series=series,
        series_peers=tuple(sorted(peers)),
        key_since=_key_since(catalog, report, storage.meta_cipher.check_value) if series else 0,
        has_unauthenticated_source=bool(
            report.merged_from and (not sources or unauthenticated_in(sources))
        ),
        has_holes=_has_holes(catalog, backup_dir, meta, report, scope),
    )


def _key_since(catalog: Catalog, report: Report, own_key: str) -> int:
    """Return the time of the first backup with this key, which may have been deleted since."""
    times = (e.facts.key_since or e.as_of for e in catalog.backups if e.facts.key_check == own_key)
    return min(filter(None, (*times, report.end_ts)), default=0)


def _to_adopt(
    catalog: Catalog, earlier: Sequence[BackupSummary], own_key: str
) -> list[BackupSummary]:
    """Return those of the `earlier` backups, which have no HMAC, that the new backup adopts."""
    found = [each for each in earlier if not each.is_unadopted]
    others = [each.as_of for each in catalog.backups if each.facts.trust is Trust.PUBLIC]
    if catalog.adoptions.is_required or not others:
        return found
    # After a rotation, the previous key's list is unreadable. It had no later backup.
    return [each for each in found if each.as_of < min(others) or each.facts.key_check == own_key]


def _chain_of(catalog: Catalog, sha256: bytes) -> list[BackupSummary]:
    """Return, oldest first, the chain of the backup with this hash of backupmeta, if it exists."""
    found = (e for e in catalog.backups if sha256 and e.facts.sha256 == sha256)
    last = next((each for each in found if each.facts.trust is not Trust.PUBLIC), None)
    return list(catalog.chains.ancestry(last))[::-1]


def _has_holes(
    catalog: Catalog, backup_dir: BackupDir, meta: BackupMeta, report: Report, scope: BackupScope
) -> bool:
    """Return whether the new backup's chain has left keys out, which only the key shows later."""
    if report.complete_through or not (bases := _chain_of(catalog, report.base_sha256)):
        return False
    link = link_of(backup_dir, meta, report, scope.key_range, has_filter=bool(scope.filters))
    try:
        so_far = RestoreChecks(backup_dir.storage, catalog).coverage(bases)
    except (CorruptionError, UsageError):
        return True
    return bool(so_far.with_link(link).holes)
