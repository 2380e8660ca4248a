"""`bkctl seal`: publishes a backup whose per-store backups were taken on several machines."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.backup.ending import finish_backup
from bkctl.commands.backup.log import log_ending
from bkctl.commands.framework import declare as options
from bkctl.commands.options.reporting.hooks import Hooks
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.output_files import GroupReadable
from bkctl.commands.options.stored.repository import Repository, WaitOthers
from bkctl.commands.runtime.backup_reporting import OutcomeReporter, early_failure_report
from bkctl.ui.terminal import log
from bkctl.ui.terminal.output import Page, print_json

if TYPE_CHECKING:
    from bkctl.backup.parts.seal import SealOutcome
    from bkctl.repository.backup_dir.report import Report
    from bkctl.storage.url import StorageSpec

HELP = """\
This command is needed only after bkctl backup --part with an absolute --end-ts. Without one, the
stores seal the backup themselves.

First run bkctl backup --part on each store's machine. All per-store backups must have the same
cluster, time range and options. For each Region, seal selects a replica from the recorded Raft
states, and checks that its store backed up the Region in that state. Files are verified by their
hashes. If anything is missing, the backup is not published, and seal prints the command to run for
each affected store. It is safe to run seal again. An encrypted backup needs its key.

\b
Example:
  bkctl backup --part --db /var/lib/tikv --region-map store --storage s3://b/x \\
      --name nightly-1 --end-ts 2026-11-24T01:00:00Z --wait 30m   # on each machine
  bkctl seal nightly-1 --storage s3://b/x                         # then on any machine

\b
Exit codes: 0 backup published; 1 failure; 2 no such backup, or invalid option;
3 data is missing, and the backup is not published; 4 like 3, but only because
of transaction locks; 6 a per-store backup or another run is still in progress;
7 published, but some Regions had no Raft quorum (backup --allow-minority);
8 published, but its base backup is missing; 129/130/143 interrupted.
"""


Name = Annotated[
    str,
    typer.Argument(
        metavar="NAME", help="Name of the backup, as passed to bkctl backup --part --name."
    ),
]


def seal(
    *,
    name: Name,
    repository: Repository,
    allow_gaps: options.AllowGaps = False,
    wait_lock: WaitOthers = None,
    encryption: Encryption,
    hooks: Hooks,
    group_readable: GroupReadable = False,
    output: Output,
) -> None:
    """Run `bkctl seal`: combine the backups that `bkctl backup --part` took of each store into one
    usable cluster backup, and print the result.
    """
    failed = partial(early_failure_report, name, time.time())
    with OutcomeReporter("backup", hooks, failed) as watch:
        from bkctl.backup.parts.seal import seal as seal_parts

        cipher = encryption.cipher()
        with repository.open(cipher) as storage:
            outcome = seal_parts(
                storage,
                name,
                allow_gaps=allow_gaps,
                notify=options.notify,
                wait_lock=wait_lock or 0,
            )
        watch.report = outcome.report
        report_outcome(outcome, repository.spec(cipher), as_json=output.json)


def report_outcome(
    outcome: SealOutcome, repository: StorageSpec, *, as_json: bool, ends_by_clock: bool = False
) -> None:
    """Settle, print and log the result of an attempt to publish a `--part` backup."""
    from bkctl.commands.backup.part_advice import describe_run

    report = outcome.report
    remedies = [describe_run(run, report.storage, report.name) for run in outcome.remedies]
    status = finish_backup(report, repository, ends_by_clock=ends_by_clock).status
    if as_json:
        print_json({**report.to_json_dict(), "status": status, "remedies": remedies})
    else:
        _print(report)
    log_ending(report)
    for line in remedies:
        log.info("remedy", f"run {line}", run=line)


def _print(report: Report) -> None:
    from bkctl.ui.reports.summary import print_figures, print_outcome, print_window

    page, counts = Page.of_stdout(), report.ranges
    print_outcome(page, report)
    print_window(page, report)
    for part in report.parts:
        page.line(f"  part    store {part.store_id} on {part.host}: {part.ranges} ranges")
    page.line(f"  ranges  {counts.done} of {counts.total} done")
    print_figures(page, report)
