"""Name the right command or option if a refused command line is one of br's, or a common guess."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

_BACKUP = "bkctl backup --topology NAME --storage URL"
_RESTORE = "bkctl restore latest --storage URL --pd HOST:2379"
_TABLES = f"{_RESTORE} --tidb HOST:4000 --filter"
_FORMS = {
    ("backup", "full"): _BACKUP,
    ("backup", "txn"): _BACKUP,
    ("backup", "db"): f"{_BACKUP} --filter 'DB.*'",
    ("backup", "table"): f"{_BACKUP} --filter DB.TABLE",
    ("backup", "raw"): f"{_BACKUP} --raw",
    ("restore", "full"): f"{_RESTORE}, into a new cluster before its TiDB starts",
    ("restore", "txn"): _RESTORE,
    ("restore", "raw"): _RESTORE,
    ("restore", "db"): f"{_TABLES} 'DB.*'",
    ("restore", "table"): f"{_TABLES} DB.TABLE",
    ("restore", "point"): "bkctl restore --storage URL --log URL --at TIME --pd HOST:2379",
}
_CHECKS = "bkctl verify checks a backup, and bkctl show describes it"
_COMMANDS = {
    "log": "Keep using br log; bkctl status, verify and restore read its log with --log URL",
    "debug": _CHECKS,
    "validate": _CHECKS,
    "version": "Run bkctl --version",
}
_IN_URL = "an option in the storage URL, such as s3://bucket/backups?endpoint=URL&region=NAME"
_OPTIONS = {
    "-s": "--storage",
    "-u": "--pd",
    "-f": "--filter",
    "-V": "--version",
    "--backupts": "--end-ts",
    "--timeago": "--end-ts, such as -5m",
    "--lastbackupts": "--incremental, which finds the last backup, or --start-ts",
    "--ratelimit": "--rate-limit with a unit, such as 128MiB",
    "--concurrency": "--jobs",
    "--gcttl": "--gc-ttl with a unit, such as 25h",
    "--db": "--filter 'DB.*'",
    "--table": "--filter DB.TABLE",
    "--checksum": "--confirm in a backup, and --verify in a restore",
    "--restored-ts": "--at",
    "--full-backup-storage": "--storage, and --log for the log backup",
    "--s3.endpoint": _IN_URL,
    "--s3.region": _IN_URL,
}
_READERS = frozenset({"backup", "restore"})


def with_br_hint(message: str, words: Sequence[str], option: str = "", missing: str = "") -> str:
    """Add what to type instead to a usage error.

    `option` is the one that was not understood, and `missing` the name of a MissingInputError.
    """
    command, form = (*words, "", "")[:2]
    hints = []
    if message.startswith("No such command") and command in _COMMANDS:
        message, hints = f"No such command {command!a}", [_COMMANDS[command]]
    is_unknown = message.startswith("No such option")
    # The word can also be the name of a store's directory, or of a backup.
    is_no_name = not os.path.exists(form) if command == "backup" else missing == form
    if (command, form) in _FORMS and (is_unknown or is_no_name):
        hints.append(f"Instead of br {command} {form}, run {_FORMS[command, form]}")
    if is_unknown and option in _OPTIONS and (command in _READERS or option[1] != "-"):
        hints.append(f"Instead of br's {option}, use {_OPTIONS[option]}")
    if command == "backup" and is_unknown and option == "--dry-run":
        hints.append("For a dry run, use bkctl ranges with the same stores and time range")
    if command == "verify" and is_unknown and option == "--db":
        message, hints = "verify has no --db", ["Name each store with --against DIR"]
    if command == "doctor" and is_unknown and option == "--pd":
        message = "doctor has no --pd, because it reads the stores' files, even if PD is down"
        hints = ["Name the cluster with --topology NAME, or each store's directory with --db DIR"]
    if command == "backup" and not hints and (name := _cluster_name(missing, words)):
        hints.append(f"If {name} is a TiUP cluster, run bkctl backup --topology {name}")
    return ". ".join([message.rstrip("."), *hints]) if hints else message


def _cluster_name(missing: str, words: Sequence[str]) -> str:
    """Return the argument that is no directory, if it could be the name of a cluster."""
    name = missing if missing in words and "--db" not in words else ""
    if missing == "--storage":
        name = "".join(words[1:2])
    return name if re.fullmatch(r"\w[\w.-]*", name) and not os.path.exists(name) else ""
