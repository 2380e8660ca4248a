"""Log lines at the end of a backup: what its summary has no room for."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from bkctl.commands.runtime.table_names import know_tables
from bkctl.errors import BkctlError, CorruptionError
from bkctl.ui.terminal import log
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.human import format_count

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bkctl.codec.cipher import Cipher
    from bkctl.repository.backup_dir.report import RangeError, Report
    from bkctl.storage.url import StorageSpec

_NAME_HINT = (
    "this damage only shows where records are read; with a --name that ends in -partial, keys that "
    "fail so are left out, too"
)
_SALVAGE_HINT = (
    "of a damaged store, --skip-damaged takes what can be read (docs/backups.md); another replica "
    "has all of it"
)
_EMPTY = (
    "the backup is empty: the store has no transactional data as of --end-ts; if it holds raw "
    "pairs, add --raw"
)
_MAX_SHOWN = 20
_MAX_REASONS = 3


def log_ending(report: Report, *, salvages: bool = False) -> None:
    """Say what a summary has no room for: what is wrong, and all of it in a log for machines.

    `salvages` is whether damage was to be passed over.
    """
    from bkctl.ui.progress.json_progress import log_report

    for note in report.notes:
        log.info("notice", note)
    if report.is_published and not (report.total_kvs or report.start_ts or report.mode == "raw"):
        log.warning("empty", _EMPTY)
    if report.uncovered:
        _log_uncovered(report)
    if report.lost:
        _log_lost(report)
    if report.replicas:
        _log_replicas(report)
    if report.minority:
        count = len(report.minority)
        message = (
            f"of {count:,} {'region' if count == 1 else 'regions'} fewer than a majority of voters "
            "were available: what they lack of acknowledged writes, nobody knows; see minority in "
            "report.json"
        )
        log.warning("minority", message, regions=count)
    log_errors(report.errors)
    if any(error.kind == CorruptionError.kind for error in report.errors):
        log.info("notice", _NAME_HINT if salvages else _SALVAGE_HINT)
    log_report(report)


def log_errors(errors: Sequence[RangeError]) -> None:
    """Say why ranges failed: for people each reason once, for machines each range."""
    groups: dict[object, list[RangeError]] = {}
    for number, error in enumerate(errors):
        reason = number if log.is_json() else (error.kind, error.message)
        groups.setdefault(reason, []).append(error)
    for group in list(groups.values())[:_MAX_SHOWN]:
        error = group[0]
        log.error(
            "range_error",
            f"{_regions(group)}{error.kind}: {error.message}",
            region_id=error.region_id,
            start_key=error.start_key.hex().upper(),
            end_key=error.end_key.hex().upper(),
            kind=error.kind,
            reason=error.message,
        )
    if len(groups) > _MAX_SHOWN:
        log.info("notice", f"and {len(groups) - _MAX_SHOWN:,} more errors")


def _regions(errors: Sequence[RangeError]) -> str:
    ids = sorted({error.region_id for error in errors if error.region_id})
    if not ids:
        return ""
    more = f" and {len(ids) - _MAX_SHOWN:,} more" if len(ids) > _MAX_SHOWN else ""
    shown = ", ".join(map(str, ids[:_MAX_SHOWN]))
    return f"{'region' if len(ids) == 1 else 'regions'} {shown}{more}: "


def log_resumable(report: Report) -> None:
    """Tell people how a backup that is not published can go on, where some of it is finished."""
    if not report.is_published and report.ranges.done and not log.is_json():
        log.info("notice", "what is finished is kept: the same command with --resume goes on")


def know_tables_of(report: Report, storage: StorageSpec, cipher: Cipher | None) -> None:
    """Find out the names of tables by what a backup has, unfinished as it may be."""
    if report.is_published:
        know_tables(storage, report.name, cipher)
        return
    from bkctl.repository.backup_dir.checkpoint import read_checkpoints
    from bkctl.repository.backup_dir.directory import BackupDir
    from bkctl.repository.read.table_key_ranges import tables_of_files
    from bkctl.storage.url import open_storage
    from bkctl.tidb.schema.table_names import TableNames

    # Without names, errors say no less.
    with contextlib.suppress(BkctlError), open_storage(storage) as opened:
        records = read_checkpoints(opened, report.name)
        files = [file for record in records for file in record.files]
        naming.use(TableNames.of(tables_of_files(BackupDir(opened, report.name), files, cipher)))


def _log_replicas(report: Report) -> None:
    """Say of how many regions nobody knows that this store has all that was acknowledged."""
    open_ones = [each for each in report.replicas if each.replica != "complete"]
    if not open_ones:
        return
    behind = sum(each.replica == "behind" for each in open_ones)
    above = sum(each.above for each in open_ones)
    message = (
        f"whether this store has all that was acknowledged is not known of "
        f"{format_count(len(open_ones) - behind, 'region')} of {len(report.replicas):,}: others "
        "have a say in what is committed"
    )
    if behind:
        message += f"; {format_count(behind, 'region')} is known to lack something"
    if above:
        lie = "lies" if above == 1 else "lie"
        message += f"; {format_count(above, 'entry', 'entries')} {lie} above what was applied"
    log.warning("replicas", f"{message}; see report.json", regions=len(open_ones))


def _log_lost(report: Report) -> None:
    from bkctl.repository.backupmeta.key_set import KeySet

    keys = KeySet.of(each.keys for each in report.lost)
    reasons = list(dict.fromkeys(each.reason for each in report.lost))
    shown = "; ".join(reasons[:_MAX_REASONS])
    if len(reasons) > _MAX_REASONS:
        shown += f"; and {len(reasons) - _MAX_REASONS:,} more"
    message = f"without keys {keys}, which the store has lost: {shown}; all are in report.json"
    log.warning("lost", message, ranges=len(keys.ranges))


def _log_uncovered(report: Report) -> None:
    from bkctl.repository.backupmeta.key_set import KeySet

    keys = KeySet.of(each.keys for each in report.uncovered)
    reasons = "; ".join(dict.fromkeys(each.reason for each in report.uncovered))
    if report.is_published:
        message = f"published without keys {keys} ({reasons}), as --allow-gaps lets it"
    else:
        message = (
            f"keys {keys} would not be in the backup ({reasons}); fetch the region map again, back "
            "up the stores that lead them, or take what there is with --allow-gaps"
        )
    log.warning("gaps", message, gaps=len(keys.ranges))
