"""`bkctl copy`: copies backups into another repository."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.framework import declare as options
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.output_files import GroupReadable
from bkctl.commands.options.stored.repository import OfStore, WaitOthers
from bkctl.commands.parsing.storage_url import parse_storage_option
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.findings import record_corrupt_files
from bkctl.commands.runtime.signals import stop_on_signal
from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.commands.runtime.verdict import current_gate
from bkctl.errors import UsageError
from bkctl.ui.metrics.outcome import Failure
from bkctl.ui.terminal import log
from bkctl.ui.terminal.output import Page, print_json
from bkctl.verdict.outcome import DAMAGED, OK, PLANNED, Outcome

if TYPE_CHECKING:
    from bkctl.maintain.copy.copy import CopyResult
    from bkctl.maintain.copy.plan import CopyRequest

HELP = """\
SRC and DST are repository URLs, in the same form as --storage. Without NAME, every complete backup
that is missing from DST is copied. With NAME (latest is the newest), that backup and its base
backups are copied. Pins and tags are copied too. Every file is checked against the SHA-256 in
backupmeta during the copy; a corrupt backup, and any backup that depends on it, is not published in
DST. Files are copied as they are stored. An encryption key is needed only for backups that br
encrypted, to read their list of files. Each run updates the copy of a br log backup.

If a copy is interrupted, the copied files stay in DST and the next run resumes from there. DST is
locked during the copy; SRC is only read.

\b
Example:
  bkctl copy local:///backups s3://offsite/backups
  bkctl copy s3://offsite/backups /mnt/usb latest --store-id 4

\b
Exit codes: 0 all backups are in DST; 1 failure; 2 no such backup, DST has a
different backup with that name, or invalid option, nothing was copied; also 2
if a backup needs its key or a newer bkctl, but all others were copied; 5 a
backup is corrupt, has no base backup or was deleted during the copy, but all
others were copied; 6 another run holds the lock on DST; 8 findings cannot be
read, or latest has skipped a backup that may be newer;
129/130/143 interrupted.
"""

From = Annotated[str, typer.Argument(metavar="SRC", help="The repository to copy from.")]
To = Annotated[str, typer.Argument(metavar="DST", help="The repository to copy to.")]
Names = Annotated[
    list[str] | None,
    typer.Argument(metavar="[NAME]...", help="Names of the backups to copy (default: all)."),
]
DryRun = Annotated[
    bool,
    options.option("--dry-run", help="Show which backups would be copied, without copying them."),
]
RateLimit = Annotated[
    str | None,
    options.option(
        "--rate-limit",
        metavar="SIZE",
        help="Maximum bytes per second read from SRC, such as 50MiB. Default: unlimited.",
    ),
]


def copy(
    *,
    source: From,
    target: To,
    names: Names = None,
    store_id: OfStore = None,
    dry_run: DryRun = False,
    wait_lock: WaitOthers = None,
    rate_limit: RateLimit = None,
    work_dir: options.WorkDir = None,
    group_readable: GroupReadable = False,
    progress: options.Progress = options.ProgressMode.AUTO,
    encryption: Encryption,
    output: Output,
) -> None:
    """Run `bkctl copy`: copy backups from one repository to another, and print the result for each
    backup.
    """
    from bkctl.maintain.copy.copy import plan_copy
    from bkctl.maintain.copy.plan import CopyRequest
    from bkctl.ui.reports.copies import copy_document, print_copies

    cipher = encryption.optional_cipher()
    request = CopyRequest(
        source=parse_storage_option(source, cipher),
        target=parse_storage_option(target, cipher),
        names=tuple(names or ()),
        store_id=store_id,
        rate_limit=options.parse_rate_limit(rate_limit),
        wait_lock=wait_lock or 0,
        work_dir=work_dir,
    )
    result = plan_copy(request) if dry_run else _copy(request, progress)
    warn_of_skipped(result.warnings)
    current_gate().note_choice(result.warnings)
    corrupt = ((f"{b.name}/{each.file}", each.what) for b in result.backups for each in b.findings)
    record_corrupt_files(request.source, corrupt)
    document = tasks.finish(copy_document(request, result), _own_outcome(result))
    _record_outcome(document, result)
    if output.json:
        print_json(document)
    else:
        print_copies(Page.of_stdout(), request, result)


def _own_outcome(result: CopyResult) -> Outcome:
    from bkctl.maintain.copy.copy import CopyState

    if result.is_whole:
        return PLANNED if any(each.state is CopyState.PLANNED for each in result.backups) else OK
    is_only_unreadable = all(each.is_there or each.is_unreadable for each in result.backups)
    return DAMAGED.ending_with(UsageError.exit_code) if is_only_unreadable else DAMAGED


def _record_outcome(document: object, result: CopyResult) -> None:
    """Log whether each backup was copied, and record the totals for hooks and the metrics file.

    `document` is the command's JSON output.
    """
    copied = [backup for backup in result.backups if backup.state.value == "copied"]
    for each in result.backups:
        log.detail(
            "copied" if each in copied else "not_copied",
            f"{each.name}: {each.state.value}",
            "info" if each.is_there else "error",
            name=each.name,
            state=each.state.value,
            files=each.files,
            size=each.size,
        )
    tasks.record_result(
        document,
        name=copied[0].name if len(copied) == 1 else "",
        files=sum(backup.files for backup in copied),
        size=sum(backup.size for backup in copied),
        errors=(
            Failure("other" if backup.is_unreadable else "corruption", f"{backup.name}: {what}")
            for backup in result.backups
            for what in (*backup.findings, *filter(None, [backup.why]))
        ),
    )


def _copy(request: CopyRequest, progress: options.ProgressMode) -> CopyResult:
    from bkctl.maintain.copy.copy import copy as copy_backups
    from bkctl.ui.progress.transfer import TransferLine

    with closing(TransferLine(progress.value)) as line, stop_on_signal() as stop:
        return copy_backups(request, line.show, stop.is_asked, options.notify)
