"""Repeat the running command for some of its stores, if they cannot all be read together."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bkctl.commands.runtime.remedies import PARAMS
from bkctl.errors import Advice, StoreGroupsError


@contextmanager
def advising_groups(ctx: Any) -> Iterator[None]:
    """Advise a command for each group of stores in a StoreGroupsError of the command `ctx`."""
    try:
        yield
    except StoreGroupsError as e:
        stores = {path for group in e.paths for path in group}
        first, second = (values_for_stores(ctx, group, stores) for group in e.paths)
        if first and second:
            e.advising(Advice("For the first group", first), Advice("For the second", second))
        raise


def values_for_stores(
    ctx: Any, wanted: Collection[Path], stores: Collection[Path]
) -> dict[str, object] | None:
    """Return the values for `Advice` that leave `ctx` only the `wanted` ones of its `stores`.

    Return None if neither --db nor --topology has selected the stores.
    """
    from bkctl.commands.options.source.store import SourceAccess

    params = ctx.meta[PARAMS]
    if given := [*(params.get("db") or ()), *(params.get("more") or ())]:
        folders = {name: list(map(Path, params[name] or ())) for name in ("raft_dir", "wal_dir")}
        access = SourceAccess(raft_dir=folders["raft_dir"], wal_dir=folders["wal_dir"])
        kept = [each for each in access.openings(given) if each.path in wanted]
        if len(kept) < len(wanted):
            return None
        return {"db": tuple(each.path for each in kept), "more": None} | {
            name: tuple(f"{e.path}={getattr(e, name)}" for e in kept if getattr(e, name))
            for name in folders
        }
    if params.get("topology") and not params.get("against"):
        others = sorted(str(path) for path in stores if path not in wanted)
        return {"exclude_host": (*(params["exclude_host"] or ()), *others)}
    return None
