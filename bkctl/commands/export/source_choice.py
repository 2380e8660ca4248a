"""Select the source of `bkctl export`, and refuse the options that do not apply to it.

The source is the topmost of these options that is on the command line. If none is there, it is the
topmost that is set in the environment or the configuration file.

    --storage     a backup; the hosts of a --topology on the command line read it
    --db          the stores in these directories
    --topology    the stores of this cluster

If --db and --topology are both set, `overridden_options` decides as it does for every command.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import typer
from msgspec import Struct
from msgspec.structs import replace

from bkctl.commands.export.options import ExportOptions
from bkctl.commands.framework.config_file import is_typed, value_origin
from bkctl.commands.options.source.store_choice import overridden_options, with_defaults
from bkctl.commands.options.source.topology import pd_of_topology
from bkctl.commands.options.stored.fill import check_without_log
from bkctl.commands.options.stored.log_backup import LogOptions
from bkctl.commands.runtime.backup_hosts import forget_stores, typed_cluster
from bkctl.errors import UsageError
from bkctl.user_data import private

if TYPE_CHECKING:
    from bkctl.remote.topology.executor import RemoteCluster

_KEY_OF_BACKUP = frozenset({"crypter_method", "crypter_key", "crypter_key_file"})
_KEY_OF_STORES = frozenset({"master_key", "data_key"})
_ONLY_FOR_BACKUP = _KEY_OF_BACKUP | {*LogOptions.__struct_fields__, "fill_from", "before_drop"}
_ONLY_FOR_STORES = (
    _KEY_OF_STORES
    | {"raw", "cf", "api_version", "allow_minority", "compare_replicas", "pd"}
    | {"raft_log", "raft_dir", "wal_dir", "recovery"}
)


class Source(Struct, frozen=True):
    """Whether an export reads stores or a backup, and the `cluster` whose hosts do that, if any."""

    is_stores: bool
    cluster: RemoteCluster | None


def select_source(ctx: typer.Context, options: ExportOptions) -> tuple[Source, ExportOptions]:
    """Return the source, and the options without the settings that are meant for another one.

    Raise UsageError if there is no source, or if the options conflict.
    """
    is_set = {
        "storage": options.backups.storage is not None,
        "db": bool(options.db),
        "topology": bool(options.hosts.topology),
    }
    given = [name for name in is_set if is_set[name]]
    typed = [name for name in given if is_typed(ctx, name)]
    if not given:
        raise UsageError(
            "no source to export: specify --storage (such as local:///backups) or --db (such as "
            "/var/lib/tikv)"
        )
    if "storage" in typed and "db" in typed:
        raise UsageError(
            "--db and --storage cannot be used together; export from either stores or a backup"
        )
    return _backup(ctx, options) if (typed or given)[0] == "storage" else _stores(ctx, options)


def _backup(ctx: typer.Context, options: ExportOptions) -> tuple[Source, ExportOptions]:
    names, log_url = options.names or [], options.log_backup.log_url
    uses_pd = log_url is not None or options.before_drop
    _refuse(ctx, _ONLY_FOR_STORES - {"pd"} if uses_pd else _ONLY_FOR_STORES, "backups (--storage)")
    if len(names) > 1:
        raise UsageError(
            f"unexpected argument {private(ascii(names[1]))}: export reads one backup at a time; "
            "specify one NAME"
        )
    if names and options.at is not None and log_url is None:
        raise UsageError("NAME and --at cannot be used together; specify only one")
    check_without_log(options.fill_from, log_url)
    forget_stores(ctx)
    if value_origin(ctx, "pd"):  # A configured cluster may be the one that was lost.
        options = replace(options, pd=None)
    cluster = typed_cluster(ctx, options.hosts, options.jobs, options.access.work_dir)
    return Source(is_stores=False, cluster=cluster), options


def _stores(ctx: typer.Context, options: ExportOptions) -> tuple[Source, ExportOptions]:
    _refuse(ctx, _ONLY_FOR_BACKUP, "stores (--db)")
    options = with_defaults(options, overridden_options(ctx))
    db, store_id = options.db or options.names, options.backups.store_id
    cluster = options.hosts.stores(
        options.access, options.pd, options.tls, options.jobs, db=db, store_id=store_id
    )
    if cluster is not None:
        pd, tls = pd_of_topology(cluster, options.pd, options.tls)
        options = replace(options, pd=pd, tls=tls)
    return Source(is_stores=True, cluster=cluster), options


def _refuse(ctx: typer.Context, names: frozenset[str], source: str) -> None:
    """Raise UsageError if one of the options `names` is on the command line."""
    if ctx.params.get("schemas_from") is not None:  # That source can be encrypted too.
        names -= _KEY_OF_BACKUP | _KEY_OF_STORES
    for each in ctx.command.params:
        if each.name in names and is_typed(ctx, each.name):
            raise UsageError(f"{each.opts[0]} does not apply to an export from {source}; remove it")
