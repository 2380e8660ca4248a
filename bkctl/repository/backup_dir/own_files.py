"""Distinguish the files that bkctl, br or TiKV write into a backup's directory from all others.

Deleting a backup removes only the files of these tools. They are recognized by name, because the
metadata of a backup that is incomplete, corrupt or encrypted cannot list its files.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from bkctl.repository.backupmeta.names import (
    CHECKPOINT_FOLDER,
    LOCK_NAME,
    META_NAME,
    PARTS_DONE_FOLDER,
    PARTS_FOLDER,
)

LOG_DATA_FOLDER = "v1"
# The spelling is br's.
LOG_TRUNCATION_NAME = "v1_stream_trancate_safepoint.txt"

BLOCKLISTS_NAME = "log_restore_tables_blocklists"
_RECORD_FOLDERS = ("migrations", "compactions", "compaction_out", "ext_backups", BLOCKLISTS_NAME)
LOG_FOLDERS = ("backupmeta", "global_checkpoint", *_RECORD_FOLDERS)
"""The directories that br and TiKV create in a log's `v1`, besides one for each day."""
LOG_LOCK = r"(APPEND_)?LOCK(\.[^/]+)?"
"""The pattern of the lock files that br and tikv-ctl keep in a log's `v1` while they run."""

_PATTERNS = (
    # SST files: br 6.1 and later have a directory per store, and its repository layout has more.
    r"(_data/snapshot/\d+/[0-9A-F]{16}/)?(\d+/)?\d+_\d+_\w+\.sst",
    r"backupmeta(\.(json|files|report)|\.(datafile|schema|schema\.stats|ddl)\.\d+)?|backup\.lock",
    # br's checkpoints (those of 6.5 are at the top), and the output of `br debug decode`.
    r"checkpoint\.(meta|lock)|checkpoints/.+|jsons/backupmeta.*\.json",
    rf"tags\.json|({CHECKPOINT_FOLDER}|{PARTS_FOLDER}|{PARTS_DONE_FOLDER})/.+",
    # br's log backup.
    rf"{LOG_DATA_FOLDER}/(backupmeta/.+\.meta|global_checkpoint/\d+\.ts|\d{{8}}/\d\d/.+\.log)",
    rf"{LOG_DATA_FOLDER}/(({'|'.join(_RECORD_FOLDERS)})/.+|{LOG_LOCK})",
    re.escape(LOG_TRUNCATION_NAME),
)
_OWN_NAME = re.compile("|".join(f"(?:{pattern})" for pattern in _PATTERNS), re.ASCII)


def select_own_files(names: Iterable[str], listed: Collection[str] = ()) -> set[str]:
    """Select the files in a backup directory that bkctl, br or TiKV wrote, judging by their names.

    Only these files are deleted with the backup. `names` are all files in the directory. `listed`
    are files known to belong to the backup, such as those in backupmeta; they are always selected.
    Files in a subdirectory that holds another backup are excluded; br's documentation suggests that
    layout for incremental backups.
    """
    present = list(names)
    nested = tuple(
        name.rpartition("/")[0] + "/"
        for name in present
        if "/" in name and name.rpartition("/")[2] in (META_NAME, LOCK_NAME)
    )
    return {
        name
        for name in present
        if name in listed or (_OWN_NAME.fullmatch(name) and not name.startswith(nested))
    }
