"""Log the warnings and errors of a finished backup that its summary does not show."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from bkctl.commands.runtime.remedies import doctor_advice
from bkctl.commands.runtime.table_names import load_table_names
from bkctl.errors import BkctlError, CorruptionError
from bkctl.ui.terminal import log
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.human import format_count

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.repository.backup_dir.report import RangeError, Report
    from bkctl.repository.backupmeta.covered_keys import UncoveredKeys
    from bkctl.storage.url import StorageSpec

_SALVAGE_HINT = (
    "the store is corrupt. Add --db for the cluster's other stores to read the damaged keys from "
    "their replicas, or use --skip-damaged to back up the readable data"
)
_NO_REPLICA_HINT = (
    "the stores are corrupt or unreadable. Use --skip-damaged to back up the readable data"
)
_EMPTY = (
    "the backup is empty: the store has no transactional data as of --end-ts; if it holds RawKV "
    "data, add --raw"
)
_AFTER_REPAIRS = ". The store itself is not repaired: check its disk, and replace it if it fails"
_MAX_SHOWN = 20
_MAX_REASONS = 3


def log_ending(report: Report, *, salvages: bool = False, is_part: bool = False) -> None:
    """Log the notes, warnings and errors of a backup that has ended.

    The JSON log also gets the complete backup report. `salvages` is true if the user specified
    --skip-damaged. `is_part` is true if `report` describes only one store's share of a backup.
    """
    from bkctl.ui.progress.json_progress import log_report

    for note in report.notes:
        if not log.has_warned(note):
            log.info("notice", note)
    may_be_empty = is_part or report.start_ts or report.mode == "raw" or not report.covered
    if report.is_published and not (report.total_kvs or may_be_empty):
        log.warning("empty", _EMPTY)
    if report.uncovered:
        _log_uncovered(report)
    for number, repair in enumerate(report.repairs, 1):
        log.warning("repair", repair + _AFTER_REPAIRS * (number == len(report.repairs)))
    if report.lost:
        _log_lost(report)
    if report.uncertain:
        _log_uncertain(report)
    if report.replicas:
        _log_replicas(report)
    if report.minority:
        count = len(report.minority)
        message = (
            f"{count:,} {'Region' if count == 1 else 'Regions'} had no Raft quorum (a majority of "
            "voters), so acknowledged writes may be missing; see minority in report.json, and "
            "back up again with the cluster's other stores if you have them"
        )
        log.warning("minority", message, regions=count)
    log_errors(report.errors)
    if not salvages and any(error.kind == CorruptionError.kind for error in report.errors):
        hint = _NO_REPLICA_HINT if report.repairs else _SALVAGE_HINT
        log.info("notice", f"{hint}. {doctor_advice()}")
    if is_part and report.status == "ok":
        message = f"{report.name}: store {report.store_id} has finished its share"
        log.detail("part_finished", message, name=report.name, store_id=report.store_id)
    else:
        log_report(report)


def log_errors(errors: Sequence[RangeError]) -> None:
    """Log why key ranges failed: once per reason in text logs, once per range in JSON logs."""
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
    id_list = ", ".join(map(str, ids[:_MAX_SHOWN]))
    return f"{'region' if len(ids) == 1 else 'regions'} {id_list}{more}: "


def log_resumable(report: Report) -> None:
    """Tell the user that an incomplete backup can be continued with --resume.

    The hint is logged only if some key ranges are already backed up, and never in the JSON log.
    It is omitted if a Raft quorum is missing, because the same command would fail again.
    """
    from bkctl.regions.check import NOT_LEADER

    if report.minority and any(error.kind == NOT_LEADER for error in report.errors):
        return
    if not report.is_published and report.ranges.done and not log.is_json():
        log.info(
            "notice",
            "the finished ranges are kept; to continue, run the same command with --resume",
        )


def load_report_table_names(report: Report, storage: StorageSpec, cipher: Cipher | None) -> None:
    """Load a backup's TiDB table names, so that messages can show them in place of table IDs.

    `report` identifies the backup. This also works for an unfinished backup, whose table names are
    read from the files written so far.
    """
    if report.is_published:
        load_table_names(storage, report.name, cipher)
        return
    from bkctl.repository.backup_dir.checkpoint import read_checkpoints
    from bkctl.repository.backup_dir.directory import BackupDir
    from bkctl.repository.read.table_key_ranges import tables_of_files
    from bkctl.storage.url import open_storage
    from bkctl.tidb.schema.table_names import TableNames

    # Table names are optional: without them, errors show table IDs.
    with contextlib.suppress(BkctlError), open_storage(storage) as opened:
        records = read_checkpoints(opened, report.name)
        files = [file for record in records for file in record.files]
        naming.use(TableNames.of(tables_of_files(BackupDir(opened, report.name), files, cipher)))


def _log_replicas(report: Report) -> None:
    """Warn if the backup may lack recent writes to some Regions.

    This can happen if a Region was read from a replica that is not known to be up to date.
    """
    minority = set(report.minority)  # Their own warning says the same.
    unconfirmed = [each for each in report.replicas if each.replica != "complete"]
    unconfirmed = [e for e in unconfirmed if e.replica == "behind" or e.region_id not in minority]
    if not unconfirmed:
        return
    behind = sum(each.replica == "behind" for each in unconfirmed)
    unapplied_entries = sum(each.above for each in unconfirmed)
    message = (
        "cannot confirm that this store has all acknowledged writes for "
        f"{format_count(len(unconfirmed) - behind, 'Region')} of {len(report.replicas):,}, "
        "because other replicas may have committed newer writes"
    )
    if behind:
        message += f"; writes are known to be missing in {format_count(behind, 'Region')}"
    if unapplied_entries:
        entries = format_count(unapplied_entries, "Raft log entry", "Raft log entries")
        message += f"; {entries} {'was' if unapplied_entries == 1 else 'were'} not applied"
    # A healthy follower cannot confirm its writes either.
    (log.warning if behind else log.caveat)(
        "replicas",
        f"{message}; see report.json, and back up all of the cluster's stores if you have them",
        regions=len(unconfirmed),
    )


def _log_lost(report: Report) -> None:
    from bkctl.keys import KeySet

    keys = KeySet.of(each.keys for each in report.lost)
    message = (
        f"the backup omits keys {keys}, which cannot be read from the corrupt store: "
        f"{_reasons(report.lost)}; report.json lists all omitted key ranges"
    )
    log.warning("lost", message, ranges=len(keys.ranges))


def _log_uncertain(report: Report) -> None:
    from bkctl.keys import KeySet

    keys = KeySet.of(each.keys for each in report.uncertain)
    message = (
        f"keys {keys} are uncertain, so their rows may be missing, outdated or already deleted: "
        f"{_reasons(report.uncertain)}; report.json lists all uncertain key ranges"
    )
    log.warning("uncertain", message, ranges=len(keys.ranges))


def _reasons(ranges: Sequence[UncoveredKeys]) -> str:
    reasons = list(dict.fromkeys(each.reason for each in ranges))
    more = len(reasons) - _MAX_REASONS
    return "; ".join(reasons[:_MAX_REASONS]) + (f"; and {more:,} more" if more > 0 else "")


def _log_uncovered(report: Report) -> None:
    from bkctl.keys import KeySet

    keys = KeySet.of(each.keys for each in report.uncovered)
    reasons = "; ".join(dict.fromkeys(each.reason for each in report.uncovered))
    if report.is_published:
        message = (
            f"the backup was published without keys {keys} ({reasons}), because of --allow-gaps"
        )
    else:
        message = (
            f"keys {keys} would not be in the backup ({reasons}); back up all of the cluster's "
            "stores, with --topology or a --db for each, or fetch the Region map again. Only an "
            "incomplete backup is possible without them, with --allow-gaps"
        )
    log.warning("gaps", message, gaps=len(keys.ranges))
