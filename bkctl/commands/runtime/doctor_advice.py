"""Write the `bkctl doctor` command for the stores that another command has found damaged."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.ui.terminal.shell import shell_command

PARAMS = "bkctl.params"
"""The key in Typer's `Context.meta` of the running command's option values."""


def doctor_advice(params: Mapping[str, object] | None = None) -> str:
    """Return a sentence that ends with the command; `params` default to the running command's."""
    from bkctl.commands.framework.command_line import arguments_for
    from bkctl.commands.options.doctor import DoctorOptions

    if params is None:
        ctx = get_current_context(silent=True)
        params = {} if ctx is None else ctx.meta.get(PARAMS, {})
    stores = [each for name in ("db", "more", "against") for each in _values(params.get(name))]
    if not (stores or params.get("topology")):
        return "To see what can be saved, run bkctl doctor with the stores' directories as --db"
    # The doctor chooses a new repository, and finds out whether a quorum is missing.
    unused = ["storage", "allow_minority"]
    if stores:
        unused += *DoctorOptions().hosts.values(), *DoctorOptions().tls.values()
    else:
        unused += "raft_dir", "wal_dir"
    if not stores or params.get("against"):  # In verify, --store-id selects backups.
        unused.append("store_id")
    arguments = arguments_for(DoctorOptions, {**params, "db": stores, **dict.fromkeys(unused)})
    return f"To see what can be saved, run: {shell_command(['doctor', *arguments])}"


def _values(given: object) -> Iterator[str]:
    for each in given if isinstance(given, list | tuple) else [given]:
        if each and each is not True:
            yield str(each)
