"""Write the `bkctl backup --part` commands that finish a backup which cannot be sealed yet.

A command has two sources: the settings that all stores share, and the arguments that a store's
earlier run has recorded in its state file.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

import typer

from bkctl.commands.backup.options import BackupOptions
from bkctl.commands.framework.command_line import arguments_for, mask_logins
from bkctl.commands.framework.config_file import is_typed, settings_for, typed_config
from bkctl.commands.framework.repeated_options import values_of
from bkctl.commands.options.reporting.hooks import Hooks
from bkctl.commands.options.reporting.output import Output
from bkctl.commands.options.selection.key_range import KeysOfKeyspace
from bkctl.commands.options.selection.time_range import Window
from bkctl.ui.terminal.shell import shell_command

if TYPE_CHECKING:
    from bkctl.backup.parts.seal import NeededRun
    from bkctl.backup.request import BackupRequest

_NOT_RECORDED = frozenset(
    {
        # The backup has the resolved form of these, which could resolve differently next time.
        *Window.__struct_fields__,
        *KeysOfKeyspace.__struct_fields__,
        *("part", "db", "more", "region_map", "name", "incremental", "full_every", "tables"),
        # These only report the run.
        *Hooks.__struct_fields__,
        *Output.__struct_fields__,
        "progress",
    }
)


def recorded_arguments(
    ctx: typer.Context, options: BackupOptions, request: BackupRequest
) -> tuple[str, ...]:
    """Return the arguments of a `--part` run to save, so that bkctl can show how to repeat it."""
    values = {name: value for name, value in options.values().items() if name not in _NOT_RECORDED}
    values |= {"wal_dir": request.source.wal_dir, "raft_dir": request.source.raft_dir}
    values["config"] = typed_config(ctx)
    if not request.storage.options:  # Otherwise, the URL that seal gets may lack some of them.
        del values["storage"]
    typed = [name for name in values if is_typed(ctx, name)]
    ignored = [
        *values_of("--ignore-setting", ctx.meta["bkctl.args"]),
        # The advice has complete keys, in hexadecimal.
        *(name for name in settings_for(ctx, "backup") if name in ("keyspace", "key-format")),
    ]
    return (
        *arguments_for(BackupOptions, values, explicit=typed, absolute_paths=True),
        *(("--ignore-setting", ",".join(ignored)) if ignored else ()),
    )


def describe_run(run: NeededRun, url: str, name: str) -> str:
    """Return a line that tells the user which `bkctl backup --part` command to run on which host.

    The command backs up one store of the backup `name` in the storage `url`.
    """
    state = run.state
    values = _shared_values(run) | {
        "db": (state and state.db) or "PATH",
        "region_map": "store",
        "storage": url.removeprefix("local://"),  # The path is not escaped as in a URL.
        "name": name,
    }
    arguments = ["backup", "--part"]
    for field in BackupOptions.declarations():
        shared = arguments_for(BackupOptions, {field.name: values.get(field.name)})
        if shared and shared[0] not in run.arguments:
            arguments += shared
    # Earlier releases recorded PD's password.
    for before, word in pairwise(("", *run.arguments)):
        arguments.append(mask_logins(word) if before == "--pd" else word)
    if "--crypter.key-file" not in arguments and values.get("crypter_method"):
        arguments += "--crypter.key-file", "FILE"
    if state is None:
        return f"on the machine of store {run.store_id}: {shell_command(arguments)}"
    return f"on {state.host or 'its machine'} (store {run.store_id}): {shell_command(arguments)}"


def _shared_values(run: NeededRun) -> dict[str, object]:
    """Convert the settings that all stores of a `--part` backup share to option values, by name."""
    from bkctl.sst.write.writer import DEFAULT_SST_MAX_SIZE

    settings = run.settings
    values: dict[str, object] = {
        name.replace("-", "_").replace(".", "_"): None if value == "" else value
        for name, value in settings.all.items()
    }
    if values.get("sst_max_size") == DEFAULT_SST_MAX_SIZE:  # The option's default has a unit.
        del values["sst_max_size"]
    return values | {
        "part": None,
        "store_id": None,
        "incremental": bool(settings.base),
        "start_ts": None if settings.base else settings.start_ts or None,
        "raw": settings.mode == "raw",
        "tables": settings.tables,
    }
