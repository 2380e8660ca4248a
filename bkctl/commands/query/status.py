"""`bkctl status`: shows whether a repository can be restored, and to which times."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from bkctl.commands.framework import declare as options
from bkctl.commands.framework.command_line import arguments_for
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.stored.encryption import Encryption
from bkctl.commands.options.stored.log_backup import LogOptions
from bkctl.commands.options.stored.repository import Backups
from bkctl.commands.parsing.sizes_durations import duration
from bkctl.commands.runtime.command_reporting import record_result
from bkctl.errors import DamagedBackupError, UsageError
from bkctl.ui.terminal import log
from bkctl.ui.terminal.output import Page, print_json

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bkctl.codec.encryption.cipher import Cipher
    from bkctl.repository.catalog.restorability.health import ChainHealth, LogHealth
    from bkctl.storage.base import Storage

HELP = """\
For the backups of each cluster, store, key range and table filter, status shows the restorable
times, the age, the size of a restore, the last verification, open findings and the next step. With
--log, it adds the times that a br log backup restores, and checks that the log still advances and
that bkctl verify compares it with the backups.

It makes the checks that bkctl restore makes before it reads data, with the same encryption keys,
and changes nothing. It detects missing and truncated files itself; other corruption shows only
after a verification. The age is that of the recovery point, up to which a backup has all writes.

\b
Example:
  bkctl status --storage local:///backups
  bkctl status --storage s3://backups/prod --log s3://log --max-age 26h --warnings-only

\b
Exit codes: 0 the newest backups can be restored; 1 failure; 2 invalid option, or
the newest backup or the log has a format that is too new;
5 the newest backup of a chain or the log is corrupt, is incomplete or has an
open finding, the key is wrong or its file is missing, or latest is ambiguous;
9 there is no backup, one is not known to be within --max-age, or the log has
stopped or continues no backup; 129/130/143 interrupted.
"""
_EXIT_CODES = {
    "damaged": 5,
    "wrong_key": 5,
    "incomplete": 5,
    "inconsistent": 5,
    "ambiguous": 5,
    "stale": 9,
}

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
    log_backup: LogOptions,
    max_age: MaxAge = None,
    encryption: Encryption,
    output: Output,
) -> None:
    """Run `bkctl status`: print a repository's health, and exit with the code of its verdict."""
    from bkctl.repository.catalog.listing import read_catalog
    from bkctl.repository.catalog.logs.log_truncation import find_truncations
    from bkctl.repository.catalog.restorability.health import StatusRequest, assess_chains
    from bkctl.ui.reports import statuses

    limit = None if max_age is None else duration("--max-age", max_age)
    cipher, log_health = encryption.optional_cipher(), None
    with backups.open(cipher) as storage:
        catalog, now = read_catalog(storage, trusts_cache=True), time.time()
        is_archive, is_key_missing = backups.spec().is_archive, encryption.has_missing_file()
        request = StatusRequest(now, limit, backups.store_id, cipher, is_archive, is_key_missing)
        chains = assess_chains(storage, catalog, request)
        if log_backup.log_url is not None:
            log_health = _assess_log(storage, log_backup, chains, backups, cipher)
        named = {log_backup.spec(): log_health} if log_health else {}
        truncations = tuple(find_truncations(storage, backups.spec(), catalog, chains, named))
    arguments = (
        *arguments_for(Backups, backups.values() | {"storage": None}),
        *arguments_for(Encryption, encryption.values()),
    )
    found = statuses.RepositoryStatus(catalog.url, chains, log_health, now, arguments, truncations)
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


def _assess_log(
    repository: Storage,
    options: LogOptions,
    chains: Sequence[ChainHealth],
    backups: Backups,
    cipher: Cipher | None,
) -> LogHealth:
    """Return the health of a log backup, with the gaps that a restore of its end would refuse."""
    from bkctl.pitr.log.backup import open_log
    from bkctl.pitr.replay.backup import find_recorded_gaps
    from bkctl.repository.catalog.checks import CheckRecords, FindingKind, OpenFinding, log_subject
    from bkctl.repository.catalog.logs.log_backup import NO_CHECKPOINT, LogRange
    from bkctl.repository.catalog.logs.log_comparisons import overdue_warning, read_last_comparison
    from bkctl.repository.catalog.restorability.health import LogHealth, last_pass
    from bkctl.repository.read.chain_reader import BackupChoice
    from bkctl.storage.url import open_storage

    with open_storage(options.spec()) as storage:
        found, records = open_log(storage, options.keys()), CheckRecords(repository)
        for message in found.warnings():
            log.warning("status", message)
        subject = log_subject(found.cluster_id, found.task_start_ts)
        verified, findings = last_pass(records, subject, "log"), records.findings(subject)
        health = LogHealth(storage.url, found.cluster_id, found.range, verified, findings)
        health = replace(health, compared=read_last_comparison(records, subject))
        if found.range.lacks_checkpoint and found.range.is_new(time.time()):
            return replace(health, range=LogRange(found.range.start_ts, found.range.start_ts))
        if found.range.lacks_checkpoint:
            problem = f"{storage.url}: the log backup {NO_CHECKPOINT}"
            return replace(health, findings=(OpenFinding(FindingKind.FILES, problem),))
        if (chain := next((each for each in chains if each.times_with(health)), None)) is None:
            return health
        if overdue := overdue_warning(health.compared, found.range, chain.restorable, time.time()):
            log.warning("status", overdue)
        latest = BackupChoice(backups.spec(cipher), store_id=backups.store_id, cipher=cipher)
        try:
            return replace(health, gaps=tuple(e.reason for e in find_recorded_gaps(latest, found)))
        except DamagedBackupError as e:
            return replace(health, findings=(OpenFinding(FindingKind.FILES, str(e)),))
        except UsageError as e:
            return replace(health, obstacle=str(e))
