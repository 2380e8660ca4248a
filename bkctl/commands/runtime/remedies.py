"""Add a general remedy to an error that ends a command, if its message has none.

The code that finds a corrupt block or a failed request knows neither the command nor whether it
reads a store or a backup. The error's class and the command's input select the remedy here.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from bkctl.errors import (
    BkctlError,
    ClusterError,
    CorruptionError,
    DamagedBackupError,
    WorkerDiedError,
)

CORRUPT_STORE = "Run bkctl doctor --db with the store's directory to see what can be saved"
CORRUPT_BACKUP = "Use another backup or copy; bkctl verify --all shows which backups are intact"
CORRUPT_LOG = "Run bkctl verify with the same --log and --storage to see what is intact"
CORRUPT_DATA = "Use another replica or another backup of this data"
LOST_WORKER = "Check that the host has free memory (dmesg lists killed processes), and try again"
CLUSTER_FAILURE = "Check the status and logs of PD, TiKV and TiDB, and try again"
NO_SALVAGE = "This command has no --skip-damaged; bkctl backup and bkctl export have it"

_SALVAGE_ADVICE = re.compile(r"(?:add|pass|use) --skip-damaged")
_READS_STORES = frozenset({"backup", "ranges", "regions"})
_STORE_OPTIONS = ("db", "against", "topology")
_ADVICE = re.compile(
    r"(?:[;.]|, or|, so) (?:add|back up|check|choose|continue|correct|find|free|omit|pass|remove"
    r"|repeat|restore|run|set|specify|stop|supply|take|try|use) |; to \w+ ",
    re.IGNORECASE,
)
"""Matches the start of a clause that tells the user what to do."""


def with_remedy(error: BkctlError, command: str, params: Mapping[str, object]) -> str:
    """Return the message of `error`, which ended `command` with the parsed options `params`."""
    message, remedy = str(error), _general_remedy(error, command, params)
    if _SALVAGE_ADVICE.search(message) and "skip_damaged" not in params:
        remedy = NO_SALVAGE
    elif not remedy or _ADVICE.search(message):
        return message
    return f"{message.rstrip('.')}. {remedy}"


def _general_remedy(error: BkctlError, command: str, params: Mapping[str, object]) -> str:
    if isinstance(error, WorkerDiedError):
        return LOST_WORKER
    if isinstance(error, ClusterError):
        return CLUSTER_FAILURE
    if not isinstance(error, CorruptionError):
        return ""
    if params.get("log_url"):
        return CORRUPT_LOG
    if isinstance(error, DamagedBackupError):
        return CORRUPT_BACKUP
    if command in _READS_STORES:
        return CORRUPT_STORE
    has_stores = any(params.get(name) for name in _STORE_OPTIONS)
    has_backups = command == "copy" or bool(params.get("storage"))
    if command == "doctor" or has_stores == has_backups:
        return CORRUPT_DATA
    return CORRUPT_STORE if has_stores else CORRUPT_BACKUP
