"""Repeat the running command for some of its stores, if they cannot all be read together."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bkctl.commands.framework.command_line import arguments_of
from bkctl.commands.framework.config_file import is_typed, typed_config
from bkctl.commands.runtime.remedies import PARAMS
from bkctl.errors import StoreGroupsError
from bkctl.ui.terminal.shell import shell_command


@contextmanager
def naming_commands(ctx: Any) -> Iterator[None]:
    """Add the command for each group of stores to a StoreGroupsError of the command `ctx`."""
    try:
        yield
    except StoreGroupsError as e:
        stores = {path for group in e.paths for path in group}
        first, second = (command_for_stores(ctx, group, stores) for group in e.paths)
        if first and second:
            e.args = (f"{e}. For the first group, run: {first} ; for the second, run: {second}",)
        raise


def command_for_stores(ctx: Any, wanted: Collection[Path], stores: Collection[Path]) -> str | None:
    """Return the command line of `ctx` with only the `wanted` ones of its `stores`.

    Return None if neither --db nor --topology has selected the stores.
    """
    from bkctl.commands.options.store import SourceAccess

    params = ctx.meta[PARAMS]
    values = {name: value for name, value in params.items() if is_typed(ctx, name)}
    if given := [*(params.get("db") or ()), *(params.get("more") or ())]:
        folders = {name: list(map(Path, params[name] or ())) for name in ("raft_dir", "wal_dir")}
        access = SourceAccess(raft_dir=folders["raft_dir"], wal_dir=folders["wal_dir"])
        kept = [each for each in access.openings(given) if each.path in wanted]
        if len(kept) < len(wanted):
            return None
        values["db"] = [each.path for each in kept]
        for name in folders:
            values[name] = [f"{e.path}={getattr(e, name)}" for e in kept if getattr(e, name)]
    elif params.get("topology") and not params.get("against"):
        others = sorted(str(path) for path in stores if path not in wanted)
        values["exclude_host"] = [*(params["exclude_host"] or ()), *others]
    else:
        return None
    declarations = inspect.signature(ctx.command.callback).parameters.values()
    config = ["--config", str(path)] if (path := typed_config(ctx)) else []
    words = arguments_of(declarations, values, explicit=values)
    return shell_command([ctx.info_name, *words, *config])
