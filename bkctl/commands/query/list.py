"""`bkctl list`: lists the backups in a repository."""

from __future__ import annotations

import time

from bkctl.commands.options.reporting import html as page_options
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.repository import Backups
from bkctl.ui.terminal import log
from bkctl.ui.terminal.output import Page, print_json

HELP = """\
Shows each backup's state, age, time range, the br command that can read it (br restore txn, raw or
full; none for an older layout), stored size, and number of files and records. Incremental backups
are listed below their base. The state is complete, unfinished (with the run that started it),
damaged (the backup metadata is corrupt) or unreadable (its format is too new, or the storage denies
access or does not answer), with the reason. To check the files themselves, use bkctl verify. If the
repository has backups of several stores, their IDs are shown; --store-id lists one store's backups.
Backups that br took are shown with their databases; if br encrypted them, specify the key. A br log
backup is shown with the time range that it can restore. If the URL points to a single backup, as br
writes it, that backup is listed. In br's repository layout, a backup's name is its ID.

\b
Example:
  bkctl list --storage local:///backups
  bkctl list --storage local:///backups --store-id 4
  bkctl list --storage 's3://bucket/backups?region=eu-west-1' --json
  bkctl list --storage 'azblob://container/backups?account-name=backups'
  bkctl list --storage local:///backups --html backups.html

\b
Exit codes: 0 success, even without backups; 1 failure; 2 invalid option;
129/130/143 interrupted.
"""


def list_(
    *, backups: Backups, html: page_options.Html = None, encryption: Encryption, output: Output
) -> None:
    """Run `bkctl list`: print the backups in a repository as text or JSON, or write them to an HTML
    page.
    """
    from bkctl.repository.catalog.listing import read_catalog
    from bkctl.ui.reports import catalogs

    page_options.check_page(html)
    with backups.open(encryption.optional_cipher()) as storage:
        catalog = read_catalog(storage, to_show=True, trusts_cache=True)
    for warning in catalog.access_warnings:
        log.warning("notice", warning)
    if backups.store_id is not None:
        catalog = catalog.of_store(backups.store_id)
    if output.json:
        print_json(catalogs.catalog_document(catalog))
    if html is not None:
        from bkctl.ui.pages.repository import repository_page

        page_options.write_page(html, repository_page(catalog, time.time()))
    elif not output.json:
        catalogs.print_catalog(Page.of_stdout(), catalog, time.time())
