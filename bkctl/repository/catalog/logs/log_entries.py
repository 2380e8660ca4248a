"""Find the entries of a log backup's `v1` directory that bkctl does not know.

A new release of br or TiKV can add a record there that changes what the log means. Only the
directory itself is listed, which has one entry per day and a few others.
"""

from __future__ import annotations

import re

from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.own_files import LOG_DATA_FOLDER, LOG_FOLDERS, LOG_LOCK
from bkctl.storage.base import Storage

_KNOWN = re.compile("|".join((r"\d{8}", LOG_LOCK, *LOG_FOLDERS)), re.ASCII)
# br and TiKV use plain names. Those of file systems and editors, such as .snapshot, lost+found,
# @eaDir and notes~, have other characters.
_PLAIN = re.compile(r"[0-9A-Za-z][\w.:=-]*", re.ASCII)
_OF_PEOPLE = re.compile(
    r"(readme|notes?|todo|md5sums?|sha\d+sums?)(\..*)?|thumbs\.db|desktop\.ini|core(\.\d+)?"
    r"|.*\.(txt|md|pdf|html|csv|sh|out|log|bak|old|orig|save|swp|tmp|md5|sha\d+|zip|tar|t?gz)",
    re.IGNORECASE,
)
_MOST_NAMED = 10


def unknown_entry_warnings(storage: Storage, backup_dir: BackupDir) -> list[str]:
    """Return a warning that names the unknown entries of a log backup, if it has any."""
    unknown = [
        f"{LOG_DATA_FOLDER}/{name}"
        for name in storage.list_names(backup_dir.object_name(LOG_DATA_FOLDER))
        if _PLAIN.fullmatch(name) and not (_KNOWN.fullmatch(name) or _OF_PEOPLE.fullmatch(name))
    ]
    if not unknown:
        return []
    more = f" and {len(unknown) - _MOST_NAMED:,} more" if unknown[_MOST_NAMED:] else ""
    return [
        f"{backup_dir.where}: the log backup has entries that bkctl does not know and ignores: "
        f"{', '.join(unknown[:_MOST_NAMED])}{more}. If a newer br or TiKV wrote them, data from "
        "this log may be incomplete; upgrade bkctl. Otherwise, move them elsewhere"
    ]
