"""Explain an incremental backup that cost more than half of a full one, and name the remedy."""

from __future__ import annotations

from collections import Counter

from bkctl.backup.state import BackupSetup
from bkctl.mvcc.scan.changed_scan import ChainRead
from bkctl.repository.backup_dir.report import Cost
from bkctl.source.results import RunResult

_REWRITTEN = (
    "the store has rewritten its large SST files without some old versions, as it does after GC, "
    "a dropped table or Region moves"
)
_CAUSES = {
    ChainRead.REWRITTEN: (
        f"{_REWRITTEN}, so only the chain shows which keys are gone. To avoid that, hold GC "
        "between backups, for example with --pd and --gc-ttl 25h"
    ),
    ChainRead.NO_LIST: (
        "the base backup's key lists in .bkctl-cache were missing or unreadable. If this repeats, "
        "check that bkctl may write there, and that no cleanup or lifecycle rule applies to it"
    ),
    ChainRead.NO_DIGEST: (
        "the base backup has no digests for these key ranges, as after an upgrade, much growth "
        "or many Region moves. This backup has recorded them, so nothing needs to be done"
    ),
    ChainRead.MOVED: (
        "Regions have moved, so these key ranges were read from other stores than last time. This "
        "backup has recorded the new stores' files, so nothing needs to be done"
    ),
    ChainRead.IMPORT: (
        "an import or a moved replica may have replaced long values, which had to be compared. "
        "After a large import or a restore, take a full backup instead"
    ),
}
_ROUTINE = ChainRead.NO_DIGEST, ChainRead.MOVED
_DESPITE_HOLD = (
    f"{_REWRITTEN}, although a service safe point is set. If this repeats, check whether it "
    "expires before the next backup, or the application ignores it"
)


def explain_cost(setup: BackupSetup, result: RunResult) -> Cost | None:
    """Return why an incremental backup has read the chain or saved ranges in full."""
    if setup.base.chain is None:
        return None
    downloads, is_routine = "", False
    if setup.scope.is_raw and not setup.scope.has_plain_keys:
        downloads = "RawKV data is always compared with the chain. Full backups download nothing"
    for cause, _ in Counter(result.chain_reads).most_common(1):
        is_held = cause is ChainRead.REWRITTEN and setup.request.holds_gc_afterwards
        downloads = _DESPITE_HOLD if is_held else _CAUSES[cause]
        is_routine = cause in _ROUTINE
    uploads = result.no_base
    if uploads and setup.request.storage.is_archive:
        uploads = "the chain is in an archive storage class, and cannot be read for a comparison"
    if uploads:
        uploads += ". Keep the current chain in a class that can be read at once"
        if not (setup.request.holds_gc_afterwards or setup.scope.is_raw):
            uploads += ", or hold GC between backups with --pd and --gc-ttl 25h"
    return Cost(setup.base.chain.full_size, downloads, uploads, is_routine)
