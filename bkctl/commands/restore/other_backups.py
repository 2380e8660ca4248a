"""Point to another backup if the selected one lacks a table or a partition."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import typer

from bkctl.codec.tso import format_ts
from bkctl.commands.framework.command_line import arguments_for
from bkctl.commands.framework.config_file import is_typed, typed_config
from bkctl.commands.options.table_filter import partition_filter
from bkctl.errors import Advice, NoSuchTableError, UsageError

if TYPE_CHECKING:
    from bkctl.commands.export.options import ExportOptions
    from bkctl.commands.restore.options import RestoreOptions


def typed_options(
    ctx: typer.Context, options: RestoreOptions | ExportOptions, omitted: Iterable[str]
) -> list[str]:
    """Return the options of the command line, except those with the `omitted` field names."""
    typed = {name: v for name, v in options.values().items() if is_typed(ctx, name)}
    typed |= dict.fromkeys(omitted)
    words = arguments_for(type(options), typed, explicit=typed)
    return words + (["--config", str(config)] if (config := typed_config(ctx)) else [])


@contextmanager
def naming_other_backup(
    ctx: typer.Context, options: RestoreOptions | ExportOptions
) -> Iterator[None]:
    """Turn a NoSuchTableError into the command for the newest backup that has the tables."""
    try:
        yield
    except NoSuchTableError as e:
        from bkctl.repository.read.table_search import newest_with_tables

        wanted, cipher = (
            partition_filter(options.tables, options.partition),
            options.encryption.cipher(),
        )
        if wanted is None:
            raise
        with options.backups.open(cipher) as storage:
            found = newest_with_tables(storage, wanted, options.backups.store_id, cipher)
        if found is None:
            raise
        omitted = dict.fromkeys(("name", "at", "resume", *options.log_backup.values()))
        name = {"names": (found.name,)} if ctx.command.name == "export" else {"backup": found.name}
        log_advice = (
            ". For later rows, keep --log, and specify an --at before that change"
            if options.log_backup.log_url
            else ""
        )
        raise UsageError(
            f"{e}. The {'partition' if wanted.partitions else 'table'} may have been dropped or "
            f"renamed before the selected time{log_advice}. The newest backup that has it is "
            f"{found.name}, as of {format_ts(found.facts.end_ts or 0)}"
        ).advising(Advice("To use it", {**omitted, **name})) from None
