"""Write the `bkctl doctor` command for the stores that another command has found damaged."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping

from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.ui.terminal.shell import shell_command

PARAMS = "bkctl.params"
"""The key in Typer's `Context.meta` of the running command's option values."""

_LOCAL = ("raft_dir", "wal_dir")
_REMOTE = (
    *("topology", "exclude_host", "ssh_user", "ssh_key", "ssh_known_hosts", "ssh_accept_new"),
    *("remote_bkctl", "no_remote_install"),
)
_KEY_FILES = ("master_key", "data_key")
_LIMITS = ("work_dir", "read_limit")


def doctor_advice(params: Mapping[str, object] | None = None) -> str:
    """Return a sentence that ends with the command; `params` default to the running command's."""
    if params is None:
        ctx = get_current_context(silent=True)
        params = {} if ctx is None else ctx.meta.get(PARAMS, {})
    stores = [each for name in ("db", "more", "against") for each in _values(params.get(name))]
    if not (stores or params.get("topology")):
        return "To see what can be saved, run bkctl doctor with the stores' directories as --db"
    arguments = [word for store in stores for word in ("--db", store)]
    for name in (*(_LOCAL if stores else _REMOTE), *_KEY_FILES, *_LIMITS):
        option = f"--{name.replace('_', '-')}"
        if params.get(name) is True:
            arguments.append(option)
        for value in _values(params.get(name)):
            # A value that is not a file may be the key itself.
            if name not in _KEY_FILES or os.path.lexists(value):
                arguments += option, value
    return f"To see what can be saved, run: {shell_command(['doctor', *arguments])}"


def _values(given: object) -> Iterator[str]:
    for each in given if isinstance(given, list | tuple) else [given]:
        if each and each is not True:
            yield str(each)
