"""Keep the configuration file and the environment from changing a command that the doctor prints.

A setting is kept only if it is known not to affect which keys are saved, or the exit code. Hooks
and metrics are ignored too, because they would report a rescue as the scheduled backup.
"""

from __future__ import annotations

from collections.abc import Sequence

import typer

from bkctl.commands.framework.config_file import UNUSABLE, settings_for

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
        *("storage", "wait-lock", "batch-size", "sst-max-size"),
        *("compression", "compression-level", "recompress"),
        *("crypter.method", "crypter.key", "crypter.key-file"),
    },
}


def with_settings(ctx: typer.Context, arguments: Sequence[str]) -> list[str]:
    """Return the arguments of a command, with those that select and limit its settings."""
    command = arguments[0]
    kept = _KEPT[command] - ctx.meta.get(UNUSABLE, set())
    ignored = [
        name
        for name in settings_for(ctx, command)
        if name not in kept and f"--{name}" not in arguments
    ]
    return [
        *arguments,
        *(["--config", str(ctx.meta["bkctl.config"])] if _is_config_typed(ctx) else []),
        *(["--ignore-setting", ",".join(ignored)] if ignored else []),
    ]


def _is_config_typed(ctx: typer.Context) -> bool:
    """Return whether the command line names the configuration file.

    The printed command must not name a file that was merely found, which is trusted less.
    """
    sources = (each.get_parameter_source("config") for each in (ctx, ctx.parent) if each)
    return any(source is not None and source.name == "COMMANDLINE" for source in sources)
