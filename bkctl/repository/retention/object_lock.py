"""Detect backups that cannot be deleted yet: object lock, legal holds or nested backups."""

from __future__ import annotations

import math
from collections.abc import Collection

from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.locking.owner import format_time
from bkctl.storage.base import ObjectInfo, Storage


def deletion_blocker(storage: Storage, objects: Collection[ObjectInfo], now: float) -> str:
    """Return why a backup directory cannot be deleted yet, or "" if it can be.

    The reason is either object lock on the storage, or another backup inside the directory.
    `objects` are the files of the directory, and `now` is in Unix seconds.
    """
    known = list(objects)
    for info in objects:
        folder, _, name = info.name.rpartition("/")
        if name == META_NAME and "/" in folder:
            # This backup's directory was once passed as --storage.
            return (
                f"the parent directory of another backup, {folder}; move that backup out of "
                "it first"
            )
        if name == META_NAME and info.kept_until <= now:
            # Some services omit retention from listings, so ask for that of backupmeta. It was
            # written last, so no other file is retained for longer.
            known.append(storage.stat(info.name) or info)
    until = max((info.kept_until for info in known), default=0.0)
    if until <= now:
        return ""
    end = "its legal hold ends" if math.isinf(until) else format_time(until)
    return f"protected from deletion by the storage until {end}"
