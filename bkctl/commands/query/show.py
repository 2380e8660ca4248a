"""`bkctl show`: prints the details of one backup."""

from __future__ import annotations

import time
from typing import Annotated

import typer

from bkctl.commands.options.reporting import html as page_options
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.repository import Backups
from bkctl.commands.runtime.skipped_backups import warn_of_skipped
from bkctl.commands.runtime.table_names import load_table_names
from bkctl.ui.terminal import table_names as naming
from bkctl.ui.terminal.output import Page, print_json

HELP = """\
Shows the time range, key ranges, statistics by column family and Region, files and report. NAME is
a backup name, or latest for the newest complete backup. Only the end of one SST file is read. For
an unfinished backup, the progress so far is shown.

\b
Example:
  bkctl show latest --storage local:///backups
  bkctl show 20261123T101500.000Z-full --storage gcs://bucket/backups --json
  bkctl show latest --storage local:///backups --html latest.html

\b
Exit codes: 0 success; 1 failure; 2 no such backup, its format is too new, or
invalid option; 129/130/143 interrupted.
"""

Name = Annotated[
    str,
    typer.Argument(
        metavar="[NAME]", help="Name of the backup to show, or latest for the newest one."
    ),
]


def show(
    *,
    name: Name = "latest",
    backups: Backups,
    html: page_options.Html = None,
    encryption: Encryption,
    output: Output,
) -> None:
    """Run `bkctl show`: print one backup's time range, statistics and files, or write them to an
    HTML page.
    """
    from bkctl.repository.read.details import inspect_backup
    from bkctl.ui.reports import backups as pages

    page_options.check_page(html)
    cipher = encryption.optional_cipher()
    with backups.open(cipher) as storage:
        details = inspect_backup(storage, name, backups.store_id)
        url = storage.url
    warn_of_skipped(details.warnings)
    naming.use(details.tables)
    if details.summary.facts.is_partial:
        load_table_names(backups.spec(cipher), details.summary.name, cipher)
    if output.json:
        print_json(pages.details_document(details))
    if html is not None:
        from bkctl.ui.pages.backup import backup_page

        page_options.write_page(html, backup_page(details, url, time.time()))
    elif not output.json:
        pages.print_details(Page.of_stdout(), details, time.time())
