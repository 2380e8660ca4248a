"""Add a general remedy to an error that ends a command, if its message has none.

The code that finds a corrupt block or a failed request knows neither the command nor whether it
reads a store or a backup. The error's class and the command's input select the remedy here.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from typer.main import get_current_context  # type: ignore[attr-defined]

from bkctl.errors import (
    BkctlError,
    ClusterError,
    CorruptionError,
    DamagedBackupError,
    DamagedStoreError,
    StoreReadError,
    WorkerDiedError,
)
from bkctl.ui.terminal.shell import shell_command

CORRUPT_BACKUP = "Use another backup or copy; bkctl verify --all shows which backups are intact"
CORRUPT_LOG = "Run bkctl verify with the same --log and --storage to see what is intact"
CORRUPT_DATA = "Use another replica or another backup of this data"
LOST_WORKER = "Check that the host has free memory (dmesg lists killed processes), and try again"
CLUSTER_FAILURE = "Check the status and logs of PD, TiKV and TiDB, and try again"

_READS_STORES = frozenset({"backup", "ranges", "regions"})
_STORE_OPTIONS = ("db", "more", "against", "topology")

PARAMS = "bkctl.params"
"""The key in Typer's `Context.meta` of the running command's option values."""


def with_remedy(error: BkctlError, command: str, params: Mapping[str, object]) -> list[str]:
    """Return the message of `error` and a line for each command, or else with general advice.

    The advice depends on the failed `command` and its parsed options, `params`.
    """
    steps = list(error.steps)
    if _is_about_a_store(error, command, params):
        steps.insert(sum(not each.destroys for each in error.advice), doctor_advice(params))
    remedy = "" if steps or error.remedy else _general_remedy(error, command, params)
    return [f"{str(error).rstrip('.')}. {remedy}" if remedy else str(error), *steps]


def _is_about_a_store(error: BkctlError, command: str, params: Mapping[str, object]) -> bool:
    """Return whether `error` may be corruption in a TiKV store, as opposed to a backup."""
    if command == "doctor" or params.get("log_url") or isinstance(error, DamagedBackupError):
        return False
    reads_stores = command in _READS_STORES or any(params.get(name) for name in _STORE_OPTIONS)
    return reads_stores and isinstance(error, CorruptionError | DamagedStoreError | StoreReadError)


def _general_remedy(error: BkctlError, command: str, params: Mapping[str, object]) -> str:
    if isinstance(error, WorkerDiedError):
        return LOST_WORKER
    if isinstance(error, ClusterError):
        return CLUSTER_FAILURE
    if not isinstance(error, CorruptionError):
        return ""
    if params.get("log_url"):
        return CORRUPT_LOG
    has_backups = command == "copy" or (command != "doctor" and params.get("storage"))
    return CORRUPT_BACKUP if has_backups or isinstance(error, DamagedBackupError) else CORRUPT_DATA


def doctor_advice(params: Mapping[str, object] | None = None) -> str:
    """Return a sentence that advises running `bkctl doctor`, with the command line to use.

    Its options are taken from `params`, which default to the running command's parsed options.
    """
    from bkctl.commands.framework.command_line import arguments_for
    from bkctl.commands.options.source.doctor import DoctorOptions
    from bkctl.commands.options.source.topology import AGAINST_CLUSTER, is_topology_file

    if params is None:
        ctx = get_current_context(silent=True)
        params = {} if ctx is None else ctx.meta.get(PARAMS, {})
    stores = [each for name in ("db", "more", "against") for each in _values(params.get(name))]
    if params.get("against") and is_topology_file(stores):
        params, stores = {**params, "topology": stores[0]}, []
    elif stores == [AGAINST_CLUSTER]:
        stores = []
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
