"""`bkctl copy`: copies backups into another repository."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.framework import declare as options
from bkctl.commands.options.encryption import Encryption
from bkctl.commands.options.output import Output
from bkctl.commands.options.output_files import GroupReadable
from bkctl.commands.options.repository import OfStore, WaitLock
from bkctl.commands.parsing.storage_url import typed_storage
from bkctl.commands.runtime import command_reporting as tasks
from bkctl.commands.runtime.signals import stop_on_signal
from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.ui.metrics.outcome import Failure
from bkctl.ui.terminal import log
from bkctl.ui.terminal.output import Page, print_json

if TYPE_CHECKING:
    from bkctl.maintain.copy.copy import CopyResult
    from bkctl.maintain.copy.plan import CopyRequest

HELP = """\
SRC and DST are repositories, as --storage of other commands has them. Without a NAME, all finished
backups are copied that DST does not have; with one (latest is the newest), that backup and all it
builds on. Pins and tags come along. Every file is compared with the SHA-256 in backupmeta on its
way; of a damaged backup, and of those that build on it, nothing is published. Files are copied as
they are stored. A key is needed only for backups that br encrypted, to read their list of files.
The copy of a br log backup is brought up to date by each run.

What a copy had brought when it was cut off is kept there, and the next one goes on from it. DST is
locked meanwhile; SRC is only read.

\b
Example:
  bkctl copy local:///backups s3://offsite/backups
  bkctl copy s3://offsite/backups /mnt/usb latest --store-id 4

\b
Exit codes: 0 all of it is there; 1 failed; 2 no such backup, DST has another of
that name, or bad option: nothing was copied; 5 a backup is damaged, misses what it
builds on or was deleted meanwhile, all others are there; 6 another run is in the
way in DST; 129/130/143 interrupted.
"""

From = Annotated[str, typer.Argument(metavar="SRC", help="The repository to copy from.")]
To = Annotated[str, typer.Argument(metavar="DST", help="The repository to copy to.")]
Names = Annotated[
    list[str] | None, typer.Argument(metavar="[NAME]...", help="Backups; default: all there are.")
]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Only say what would be copied.")]
RateLimit = Annotated[
    str | None,
    options.option(
        "--rate-limit", metavar="SIZE", help="Bytes a second from SRC, like 50MiB; default: all."
    ),
]


def copy(
    *,
    source: From,
    target: To,
    names: Names = None,
    store_id: OfStore = None,
    dry_run: DryRun = False,
    wait_lock: WaitLock = None,
    rate_limit: RateLimit = None,
    work_dir: options.WorkDir = None,
    group_readable: GroupReadable = False,
    progress: options.Progress = options.ProgressMode.AUTO,
    encryption: Encryption,
    output: Output,
) -> None:
    """Copy backups and say what became of each."""
    from bkctl.maintain.copy.copy import plan_copy
    from bkctl.maintain.copy.plan import CopyRequest
    from bkctl.ui.reports.copies import copy_document, print_copies

    cipher = encryption.optional_cipher()
    request = CopyRequest(
        source=typed_storage(source, cipher),
        target=typed_storage(target, cipher),
        names=tuple(names or ()),
        store_id=store_id,
        rate_limit=options.bytes_a_second(rate_limit),
        wait_lock=wait_lock or 0,
        work_dir=work_dir,
    )
    result = plan_copy(request) if dry_run else _copy(request, progress)
    warn_of_skipped((), result.warnings)
    document = copy_document(request, result)
    _tell(document, result)
    if output.json:
        print_json(document)
    else:
        print_copies(Page.of_stdout(), request, result)
    if not result.is_whole:
        raise typer.Exit(5)


def _tell(document: object, result: CopyResult) -> None:
    """Tell those who watch over it, and a log for machines."""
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
    tasks.tell(
        document,
        name=copied[0].name if len(copied) == 1 else "",
        files=sum(backup.files for backup in copied),
        size=sum(backup.size for backup in copied),
        errors=(
            Failure("corruption", f"{backup.name}: {what}")
            for backup in result.backups
            for what in (*backup.findings, *filter(None, [backup.why]))
        ),
    )


def _copy(request: CopyRequest, progress: options.ProgressMode) -> CopyResult:
    from bkctl.maintain.copy.copy import copy as copy_backups
    from bkctl.ui.progress.transfer import TransferLine

    line = TransferLine(progress.value)
    try:
        with stop_on_signal() as stop:
            return copy_backups(request, line.show, stop.is_asked, options.notify)
    finally:
        line.close()
