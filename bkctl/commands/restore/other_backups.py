"""Point to --before-drop or to another backup if the selected one lacks what the user wants."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import typer

from bkctl.codec.tso import format_ts
from bkctl.commands.framework.command_line import arguments_for
from bkctl.commands.framework.config_file import is_typed, typed_config
from bkctl.commands.options.selection.table_filter import partition_filter
from bkctl.commands.restore.accounts import WITHOUT_TABLES
from bkctl.commands.restore.before_drop import find_moment
from bkctl.errors import (
    BACKUP_ARGUMENT,
    Advice,
    CorruptionError,
    DamagedBackupError,
    NoSuchAccountError,
    NoSuchTableError,
    UsageError,
)
from bkctl.process import phases

if TYPE_CHECKING:
    from bkctl.commands.export.options import ExportOptions
    from bkctl.commands.restore.options import RestoreOptions
    from bkctl.tidb.table_filter import TableFilter

_USERS = "mysql.user"


def typed_options(
    ctx: typer.Context, options: RestoreOptions | ExportOptions, omitted: Iterable[str]
) -> list[str]:
    """Return the options of the command line, except those with the `omitted` field names."""
    typed = {name: v for name, v in options.values().items() if is_typed(ctx, name)}
    typed |= dict.fromkeys(omitted)
    if "at" in typed and typed["at"] is None:
        typed["before_drop"] = None  # It selects the time too.
    words = arguments_for(type(options), typed, explicit=typed)
    return words + (["--config", str(config)] if (config := typed_config(ctx)) else [])


@contextmanager
def naming_other_backup(
    ctx: typer.Context, options: RestoreOptions | ExportOptions
) -> Iterator[None]:
    """Turn an error about missing tables or accounts into the command that last has them."""
    try:
        yield
    except NoSuchAccountError as e:
        raise _way_to_accounts(e, options) from None
    except NoSuchTableError as e:
        wanted = partition_filter(options.tables, options.partition)
        if wanted is None or options.before_drop or (error := _way_out(e, options, wanted)) is None:
            raise
        raise error from None


@phases.phase("the selected backup lacks the table or partition; looking for it in the others")
def _way_out(
    error: NoSuchTableError, options: RestoreOptions | ExportOptions, wanted: TableFilter
) -> UsageError | None:
    from bkctl.history.sources.drops.request import DropRequest
    from bkctl.history.sources.drops.statement import SeveralMomentsError
    from bkctl.repository.read.chain_reader import BackupChoice
    from bkctl.repository.read.table_search import TableSearch

    backups, cipher = options.backups, options.encryption.cipher()
    choice = BackupChoice(backups.spec(cipher), store_id=backups.store_id, cipher=cipher)
    unselected = dict.fromkeys(("backup", "name", "names", "at", "resume"))
    before_drop = Advice("To get its last rows", {**unselected, "before_drop": True})
    try:
        moment = find_moment(DropRequest(choice, wanted), options.log_backup)
    except SeveralMomentsError:
        return UsageError(f"{error}. Several statements have removed its rows").advising(
            before_drop._replace(purpose="To list them")
        )
    except (UsageError, CorruptionError, DamagedBackupError):
        moment = None  # It was only renamed, or --before-drop would refuse too.
    if moment is not None and (statement := moment.statement) is not None:
        if moment.is_idle:
            detail = f"The log has its last rows as of --at {statement.drops[0].submitted_ts}"
        elif moment.is_exact:
            detail = "The log has its last rows"
        else:
            detail = f"{_describe(moment.backup, moment.ts)}; a --log would add the later rows"
        return UsageError(f"{error}. It was removed by the {statement}. {detail}").advising(
            before_drop
        )
    with backups.open(cipher) as storage:
        if (found := TableSearch(storage, wanted, backups.store_id, cipher).newest()) is None:
            return None
    name, has_log = found.backups[-1], options.log_backup.log_url is not None
    later = ". For later rows, keep --log, and specify an --at before that change" * has_log
    by_name = {**unselected, **dict.fromkeys(options.log_backup.values()), BACKUP_ARGUMENT: name}
    is_same = moment is not None and moment.backup == name
    return UsageError(
        f"{error}. The {'partition' if wanted.partitions else 'table'} may have been dropped or "
        f"renamed before the selected time{later}. {_describe(name, found.end_ts)}"
    ).advising(before_drop if is_same else Advice("To use it", by_name))


@phases.phase("the selected backup lacks the account; looking for it in the others")
def _way_to_accounts(error: UsageError, options: RestoreOptions | ExportOptions) -> UsageError:
    from bkctl.export.sources.account_rows import has_account
    from bkctl.repository.read.table_search import TableSearch
    from bkctl.tidb.accounts.patterns import AccountPatterns
    from bkctl.tidb.table_filter import TableFilter

    backups, cipher = options.backups, options.encryption.cipher()
    patterns, wanted = AccountPatterns.parse(options.accounts or ()), TableFilter.parse([_USERS])
    # The tables must not come from that backup.
    omitted = "backup", "name", "names", "at", "fill_from", *options.log_backup.values()
    values: dict[str, object] = {**dict.fromkeys(omitted), **WITHOUT_TABLES}
    with backups.open(cipher) as storage:
        for chain, tables in TableSearch(storage, wanted, backups.store_id, cipher).chains():
            with suppress(CorruptionError, DamagedBackupError):
                if any(has_account(chain, each, patterns) for each in tables):
                    name = chain.backups[-1]
                    return UsageError(f"{error}. {_describe(name, chain.end_ts)}").advising(
                        Advice("To get the account from it", {**values, BACKUP_ARGUMENT: name})
                    )
    return error


def _describe(backup: str | None, end_ts: int) -> str:
    return f"The newest backup that has it is {backup}, as of {format_ts(end_ts)}"
