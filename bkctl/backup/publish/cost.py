"""Explain an incremental backup that cost more than half of a full one, and name the remedy."""

from __future__ import annotations

from collections import Counter

from bkctl.backup.state import BackupSetup
from bkctl.mvcc.scan.changed_scan import ChainRead
from bkctl.repository.backup_dir.report import Cost
from bkctl.repository.catalog.cache import write_object
from bkctl.source.results import RunResult

_CAUSES = {
    ChainRead.REWRITTEN: (
        "GC has removed more versions than the base backup's sketches can name, or an import has "
        "added old ones. This backup has recorded new sketches, so nothing needs to be done"
    ),
    ChainRead.NO_LIST: (
        "the base backup's sketches in .bkctl-cache were missing or unreadable. If this repeats, "
        "check that bkctl may write there, and that no cleanup or lifecycle rule applies to it"
    ),
    ChainRead.NO_DIGEST: (
        "the base backup has no sketches for these key ranges, as for small tables, or after an "
        "upgrade, much growth or many Region moves. Nothing needs to be done"
    ),
    ChainRead.IMPORT: (
        "an import or a moved replica may have replaced long values, which had to be compared"
    ),
}


def explain_cost(setup: BackupSetup, result: RunResult) -> Cost | None:
    """Return why an incremental backup has read the chain or saved ranges in full."""
    if setup.base.chain is None:
        return None
    downloads, is_routine = "", False
    if setup.scope.is_raw and not setup.scope.has_plain_keys:
        downloads = "RawKV data is always compared with the chain. Full backups download nothing"
    for cause, _ in Counter(result.chain_reads).most_common(1):
        # A lost cache needs a person only if it cannot be written. Publishing removes the probe.
        probe = f"{setup.output.lists_folder}/00"
        downloads = _CAUSES[cause]
        is_routine = cause is not ChainRead.NO_LIST or write_object(setup.storage, probe, b"")
    uploads = result.no_base
    if uploads and setup.request.storage.is_archive:
        uploads = "the chain is in an archive storage class, and cannot be read for a comparison"
    if uploads:
        uploads += ". Keep the current chain in a class that can be read at once"
        if not (setup.request.holds_gc_afterwards or setup.scope.is_raw):
            uploads += ", or hold GC between backups with --pd and --gc-ttl 25h"
    return Cost(setup.base.chain.full_size, downloads, uploads, is_routine)
