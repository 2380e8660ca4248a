"""Build the options and the command line of the backup that `bkctl doctor` recommends.

The trial backup and the printed command are made from the same `BackupOptions`.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import typer
from msgspec.structs import replace

from bkctl.commands.backup.options import BackupOptions, LockOptions
from bkctl.commands.export.options import ExportOptions
from bkctl.commands.framework.command_line import arguments_for
from bkctl.commands.framework.config_file import UNUSABLE, settings_for, typed_config
from bkctl.commands.options.selection.raw_kv import RawOfVersion
from bkctl.commands.options.selection.time_range import Window
from bkctl.commands.options.source.store import Recovery, SourceAccess
from bkctl.commands.options.source.tls import TlsOptions
from bkctl.commands.options.stored.repository import Repository
from bkctl.process.host.surroundings import working_directory

if TYPE_CHECKING:
    from bkctl.doctor.diagnosis import Rescue
    from bkctl.doctor.restart import PdAccess

_LOCK_WAIT = "10m"


def backup_options(rescue: Rescue, access: SourceAccess, store_id: int | None) -> BackupOptions:
    """Return the `bkctl backup` options for `rescue`, a backup that `bkctl doctor` tries.

    `access` has the user's own options for opening the stores.
    """
    recovery = Recovery.STRICT if access.recovery is Recovery.REBUILD else access.recovery
    stores = [store.options for store in rescue.stores]
    is_running = any(store.is_running for store in rescue.stores)  # Otherwise, it is the default.
    return BackupOptions(
        db=[str(each.path) for each in stores],
        region_map="none" if rescue.ignores_regions else None,
        repository=Repository(storage="noop://"),
        window=Window(end_ts=rescue.end_ts),
        allow_gaps=rescue.allows_gaps,
        skip_damaged=rescue.skips_damaged,
        compare_replicas=rescue.compares_replicas,
        locks=LockOptions(
            resolve_locks=True if is_running and not rescue.is_raw else None,
            wait_locks=_LOCK_WAIT if rescue.waits_for_locks else None,
        ),
        access=replace(
            access,
            allow_minority=rescue.allows_minority,
            raft_dir=_log_dirs([(each.path, each.raft_dir) for each in stores]),
            wal_dir=_log_dirs([(each.path, each.wal_dir) for each in stores]),
            recovery=Recovery.REBUILD if rescue.rebuilds else recovery,
        ),
        store_id=store_id,
        raw=RawOfVersion(raw=rescue.is_raw),
    )


def through_pd(options: BackupOptions, pd: PdAccess) -> BackupOptions:
    """Return the backup `options` with which the cluster of `pd` resolves the locks."""
    files = dict(zip(("ca", "cert", "key"), map(Path, pd.tls_files), strict=False))
    return replace(options, pd=",".join(pd.urls), tls=TlsOptions(**files), locks=LockOptions())


def _log_dirs(by_store: Sequence[tuple[Path, Path | None]]) -> list[Path] | None:
    """Return the values of --raft-dir or --wal-dir that give each store its own directory."""
    given = [(store, folder) for store, folder in by_store if folder is not None]
    if len(given) == len(by_store):
        return [folder for _, folder in given]
    return [Path(f"{store}={folder}") for store, folder in given] or None


def backup_arguments(options: BackupOptions, storage: str | None) -> list[str]:
    """Return the arguments of `bkctl backup` for `options`."""
    values = options.values() | {"storage": storage}
    # Scripts run this command from the JSON output, so a typed URL stays as it is.
    return ["backup", *arguments_for(BackupOptions, values, unmasked=["storage"])]


def export_arguments(options: BackupOptions, to: str) -> list[str]:
    """Return the arguments of a `bkctl export` to `to` that reads the same data as a backup.

    `options` are the options of that backup.
    """
    # Some options of the two commands have the same name, but different defaults.
    defaults = BackupOptions().values()
    values = {name: value for name, value in options.values().items() if value != defaults[name]}
    values |= {"storage": None, "to": to, "format": "sql", "at": options.window.end_ts}
    return ["export", *arguments_for(ExportOptions, values)]


def new_directory(name: str, stores: Sequence[Path]) -> str:
    """Return a path that starts with `name` and does not exist yet.

    It is in the current directory, or next to the store that contains the current directory. If
    the current directory is not writable, the home directory or /var/tmp takes its place.
    """
    places = ("." if working_directory() else "", os.path.expanduser("~"))
    folder = next((each for each in places if os.access(each, os.W_OK | os.X_OK)), "/var/tmp")
    here = Path(folder).resolve()
    for store in map(Path.resolve, stores):
        data_dir = store.parent if store.name == "db" else store
        if here.is_relative_to(data_dir):
            folder = str(data_dir.parent)
    names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
    paths = (os.path.join(folder, each) for each in names)
    return next(path for path in paths if not os.path.lexists(path))


# A setting is kept only if it is known not to affect which keys are saved, or the exit code. Hooks
# and metrics are ignored too, because they would report a rescue as the scheduled backup.
_KEPT_BY_ALL = frozenset(
    {
        *("jobs", "rate-limit", "read-limit", "priority", "work-dir", "group-readable"),
        *("progress", "json", "log-format", "log-file", "quiet", "warnings-only", "redact"),
        *("ssh-user", "ssh-key", "ssh-known-hosts", "ssh-accept-new"),
        *("remote-bkctl", "no-remote-install"),
    }
)
_KEPT = {
    "export": _KEPT_BY_ALL,
    "backup": _KEPT_BY_ALL
    | {
        *("storage", "wait-others", "batch-size", "sst-max-size"),
        *("compression", "compression-level", "recompress"),
        *("crypter.method", "crypter.key", "crypter.key-file"),
    },
}


def with_settings(ctx: typer.Context, arguments: Sequence[str]) -> list[str]:
    """Return the `arguments` of a recommended command, with --config and --ignore-setting added.

    These keep the configuration file and the environment from changing what the command does.
    """
    command = arguments[0]
    kept = _KEPT[command] - ctx.meta.get(UNUSABLE, set())
    if "--crypter.method" in arguments:  # It is plaintext, which takes no key.
        kept -= {"crypter.key", "crypter.key-file"}
    ignored = [
        name
        for name in settings_for(ctx, command)
        if name not in kept and f"--{name}" not in arguments
    ]
    return [
        *arguments,
        *(["--config", str(config)] if (config := typed_config(ctx)) else []),
        *(["--ignore-setting", ",".join(ignored)] if ignored else []),
    ]
