"""Apply --before-drop for `restore` and `export`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace
from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.commands.parsing.storage_url import beside
from bkctl.commands.runtime.verdict import current_verdict, knowledge
from bkctl.errors import Advice, UsageError
from bkctl.process import phases
from bkctl.ui.terminal import log
from bkctl.verdict.kinds import Kind
from bkctl.verdict.notice import Notice

if TYPE_CHECKING:
    from bkctl.commands.options.stored.log_backup import LogOptions
    from bkctl.history.sources.drops.request import DropRequest
    from bkctl.history.sources.drops.statement import Moment
    from bkctl.repository.read.chain_reader import BackupChoice
    from bkctl.security import Tls
    from bkctl.tidb.table_filter import TableFilter


def before_drop(
    backup: BackupChoice,
    wanted: TableFilter | None,
    log_backup: LogOptions,
    pd: str | None,
    tls: Tls | None,
    *,
    resumes: bool,
) -> BackupChoice:
    """Return the choice of the last moment before the newest drop of the `wanted` tables.

    A time in `backup` selects another drop. A run that `resumes` may have the name and time of the
    interrupted one there.
    """
    from bkctl.commands.runtime.log_wait import wait_for_log
    from bkctl.history.sources.drops.request import DropRequest
    from bkctl.repository.backupmeta.names import LATEST

    has_log = log_backup.log_url is not None
    if wanted is None:
        raise UsageError(
            "--before-drop needs the tables; add --filter DB.TABLE, or --filter 'DB.*' for a "
            "dropped database"
        )
    if backup.name == LATEST:
        backup = replace(backup, name=None)
    if not (resumes or has_log) and backup.name is not None:
        raise UsageError(
            "--before-drop and a backup's name cannot be used together, because each selects the "
            "time"
        ).advising(
            Advice(
                "To select it by the DROP or TRUNCATE", dict.fromkeys(("backup", "name", "names"))
            )
        )
    request = DropRequest(backup, wanted, pd, tls)
    moment = _only_moment(request, log_backup)
    if moment.is_after_log and moment.statement is not None:
        wait_for_log(log_backup, moment.statement.finished_ts, "", pd, tls)
        if (moment := _only_moment(request, log_backup)).is_after_log:
            raise UsageError(
                f"--before-drop: the log ends before the {moment.statement} had finished, so it "
                "may lack the last rows; check its task with br log status"
            ).advising(
                Advice("To get the rows that the log has", {"before_drop": None, "at": moment.ts})
            )
    if moment.may_be_outdated:
        current_verdict().admit([Notice(Kind.UNKNOWN_DROPS, {"ts": moment.known_until})])
    knowledge().moment = moment
    return replace(backup, name=moment.backup, at=moment.ts if has_log else None)


def _only_moment(request: DropRequest, log_backup: LogOptions) -> Moment:
    """Find the moment, and give each step of a refusal's advice its own --to."""
    from bkctl.history.sources.drops.statement import SeveralMomentsError

    try:
        return find_moment(request, log_backup)
    except SeveralMomentsError as e:
        if to := get_current_context().params.get("to"):
            e.advice = tuple(
                each._replace(values={**each.values, "to": beside(str(to), str(number))})
                for number, each in enumerate(e.advice, 1)
            )
        raise


@phases.phase("looking for the newest DROP or TRUNCATE of the selected tables")
def find_moment(request: DropRequest, log_backup: LogOptions) -> Moment:
    """Search the log if there is one, and otherwise the backups."""
    from bkctl.history.sources.drops.in_backups import moment_in_backups
    from bkctl.history.sources.drops.in_log import moment_in_log
    from bkctl.pitr.log.damage import LogSalvage
    from bkctl.repository.read.lost_keys import advising_skip_damaged
    from bkctl.storage.url import open_storage

    with open_storage(request.backup.storage) as storage:
        if log_backup.log_url is None:
            return moment_in_backups(request, storage)
        skips_damaged = request.backup.storage.salvages_reports
        with log_backup.open() as opened, advising_skip_damaged(is_set=skips_damaged):
            salvage = LogSalvage()
            view = opened.checked_by(storage)
            moment = moment_in_log(
                request, storage, view.salvaging(salvage) if skips_damaged else view
            )
        for message in salvage.warnings:
            log.warning(
                "note", f"--before-drop may have missed a statement or its last rows: {message}"
            )
        return moment
