"""Keep the configuration file and the environment from changing a command that the doctor prints.

A setting is kept only if it is known not to affect which keys are saved, or the exit code. Hooks
and metrics are ignored too, because they would report a rescue as the scheduled backup.
"""

from __future__ import annotations

from collections.abc import Sequence

import typer

from bkctl.commands.framework.config_file import UNUSABLE, settings_for, typed_config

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
    """Add --config and --ignore-setting, so that no configured option changes the rescue."""
    command = arguments[0]
    kept = _KEPT[command] - ctx.meta.get(UNUSABLE, set())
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
