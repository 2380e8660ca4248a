"""Choose between --topology and the options that it excludes, if they are set in different places.

As for a single option, the command line overrides the environment, which overrides the
configuration file. Options that are set in the same place still conflict.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import typer
from msgspec import structs

from bkctl.commands.framework.option_groups import OptionGroup

_RANKS = {"DEFAULT_MAP": 1, "ENVIRONMENT": 2, "COMMANDLINE": 3}
_OTHER_SOURCES = ("db", "more", "against", "part", "executor", "cluster")
_LOCAL_DETAILS = ("wal_dir", "raft_dir", "store_id")


def overridden_options(ctx: typer.Context) -> frozenset[str]:
    """Return the options to ignore if both --topology and a conflicting option are set.

    The command line overrides the environment, which overrides the configuration file. The result
    is either `topology`, or the names of the conflicting options.
    """

    def rank(name: str) -> int:
        source = ctx.get_parameter_source(name)
        return _RANKS.get(source.name, 0) if source is not None and ctx.params.get(name) else 0

    topology = rank("topology")
    if any(rank(name) > topology for name in _OTHER_SOURCES):
        return frozenset({"topology"})
    return frozenset(name for name in (*_OTHER_SOURCES, *_LOCAL_DETAILS) if rank(name) < topology)


def with_defaults[Group: OptionGroup](group: Group, names: Collection[str]) -> Group:
    """Return `group` with the options `names` reset to their defaults, also in nested groups."""
    changes: dict[str, Any] = {}
    for name, default in zip(group.__struct_fields__, group.__struct_defaults__, strict=True):
        value = getattr(group, name)
        if isinstance(value, OptionGroup):
            changes[name] = with_defaults(value, names)
        elif name in names:
            changes[name] = default
    return structs.replace(group, **changes)
