"""`bkctl status`: shows whether a repository can be restored, and to which times."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer

from bkctl.commands.framework import declare as options
from bkctl.commands.framework.command_line import arguments_for
from bkctl.commands.options.encryption import Encryption
from bkctl.commands.options.log_backup import LogUrl
from bkctl.commands.options.output import Output
from bkctl.commands.options.repository import Backups
from bkctl.commands.parsing.sizes_durations import duration
from bkctl.commands.parsing.storage_url import parse_storage_option
from bkctl.commands.runtime.command_reporting import record_result
from bkctl.ui.terminal import log
from bkctl.ui.terminal.output import Page, print_json

if TYPE_CHECKING:
    from bkctl.repository.catalog.health import LogHealth
    from bkctl.storage.base import Storage

HELP = """\
For the backups of each cluster, store, key range and table filter, status shows the restorable
times, the age, the size of a restore, the last verification, open findings and the next step. With
--log, it adds the times that a br log backup restores, and checks that the log still advances.

It reads only metadata, listings and the recorded results of bkctl verify, and changes nothing. It
detects missing and truncated files itself; other corruption shows only after a verification.

\b
Example:
  bkctl status --storage local:///backups
  bkctl status --storage s3://backups/prod --log s3://log --max-age 26h --warnings-only

\b
Exit codes: 0 the newest backups can be restored; 1 failure; 2 invalid option;
5 the newest backup of a chain or the log is corrupt, or has an open finding;
9 there is no backup, one is older than --max-age, or the log has stopped or
continues no backup; 129/130/143 interrupted.
"""
_EXIT_CODES = {"damaged": 5, "inconsistent": 5, "stale": 9}

MaxAge = Annotated[
    str | None,
    options.option(
        "--max-age",
        metavar="SPAN",
        help="Exit with code 9 if the newest backup of a chain is older than this, such as 26h.",
    ),
]


def status(
    *,
    backups: Backups,
    log_url: LogUrl = None,
    max_age: MaxAge = None,
    encryption: Encryption,
    output: Output,
) -> None:
    """Run `bkctl status`: print a repository's health, and exit with the code of its verdict."""
    from bkctl.repository.catalog.health import assess_chains
    from bkctl.repository.catalog.listing import read_catalog
    from bkctl.ui.reports import statuses

    limit = None if max_age is None else duration("--max-age", max_age)
    with backups.open(encryption.optional_cipher()) as storage:
        catalog, now = read_catalog(storage), time.time()
        chains = assess_chains(storage, catalog, now, limit, backups.store_id)
        log_health = None if log_url is None else _assess_log(storage, log_url)
    arguments = (
        *arguments_for(Backups, backups.values() | {"storage": None}),
        *arguments_for(Encryption, encryption.values()),
    )
    found = statuses.RepositoryStatus(catalog.url, chains, log_health, now, arguments)
    document = statuses.status_document(found)
    if output.json:
        print_json(document)
    else:
        statuses.print_status(Page.of_stdout(), found)
    for warning in (
        *catalog.key_warnings,
        *catalog.access_warnings,
        *statuses.status_warnings(found),
    ):
        log.warning("status", warning)
    record_result(
        document,
        size=sum(each.size for each in chains),
        gauges=statuses.status_gauges(found),
        findings=((each.finding.kind.value, 1) for chain in chains for each in chain.problems),
    )
    if code := _EXIT_CODES.get(found.condition.value):
        raise typer.Exit(code)


def _assess_log(repository: Storage, url: str) -> LogHealth:
    from bkctl.pitr.log.backup import open_log
    from bkctl.repository.catalog.checks import CheckRecords, log_subject
    from bkctl.repository.catalog.health import LogHealth, last_pass
    from bkctl.storage.url import open_storage

    with open_storage(parse_storage_option(url)) as storage:
        found, records = open_log(storage), CheckRecords(repository)
        subject = log_subject(found.cluster_id, found.task_start_ts)
        verified = last_pass(records, subject, "log")
        return LogHealth(
            storage.url, found.cluster_id, found.range, verified, records.findings(subject)
        )
