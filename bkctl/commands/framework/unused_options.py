"""Warn of options on the command line that have no effect in the selected mode."""

from __future__ import annotations

from typing import Any

from bkctl.commands.framework.config_file import is_typed
from bkctl.commands.framework.option_groups import OptionGroup
from bkctl.ui.terminal import log

_SSH = "ssh_user", "ssh_key", "ssh_known_hosts", "ssh_accept_new"
_LOG_KEYS = "log_crypter_method", "log_crypter_key", "log_crypter_key_file", "log_master_key"
_OF_STORES = "region_map", "gc_safe_point", "raft_dir", "wal_dir", "master_key", "read_limit"
# In a command that has the first option of a key, the listed options need one of the key's.
_DEPENDENTS = {
    ("topology",): (*_SSH, "remote_bkctl", "no_remote_install", "exclude_host"),
    ("tidb",): ("tidb_user", "tidb_password_file", "tidb_ca", "tidb_cert", "tidb_key"),
    ("against", "topology"): (*_OF_STORES, "allow_minority", "flush"),
    ("log_url", "level"): _LOG_KEYS,  # `verify` also finds logs in the repository.
}


def warn_of_unused(ctx: Any, when: str, *options: str | type[OptionGroup]) -> None:
    """Warn that those of the `options`, or of their groups, that were typed have no effect."""
    names = {each for each in options if isinstance(each, str)}
    names |= {e.name for each in options if not isinstance(each, str) for e in each.declarations()}
    for each in ctx.command.params:
        if each.name in names and is_typed(ctx, each.name):
            log.warning("unused_option", f"{each.opts[0]} has no effect {when}")


def warn_of_dependent_options(ctx: Any) -> None:
    """Warn of the typed options that lack the option to which they belong."""
    flags = {each.name: each.opts[0] for each in ctx.command.params}
    for needed, dependents in _DEPENDENTS.items():
        if needed[0] in flags and not any(map(ctx.params.get, needed)):
            warn_of_unused(ctx, f"without {flags[needed[0]]}", *dependents)
