"""What cannot be deleted yet: for object lock, retention, legal holds, or backups inside of it."""

from __future__ import annotations

import math
from collections.abc import Collection

from bkctl.repository.backupmeta.names import META_NAME
from bkctl.repository.locking.owner import format_time
from bkctl.storage.base import ObjectInfo, Storage


def why_held(storage: Storage, objects: Collection[ObjectInfo], now: float) -> str:
    """Why a folder with these objects cannot be removed `now` (unix seconds); empty if it can.

    Of a whole backup backupmeta is asked for, as listings of some services tell nothing. It was
    written last, so nothing is kept for longer.
    """
    known = list(objects)
    for info in objects:
        folder, _, name = info.name.rpartition("/")
        if name == META_NAME and "/" in folder:
            # Its own folder was once given as --storage.
            return f"the folder of another backup, {folder}: move that out of it first"
        if name == META_NAME and info.kept_until <= now:
            known.append(storage.stat(info.name) or info)
    until = max((info.kept_until for info in known), default=0.0)
    if until <= now:
        return ""
    end = "its legal hold ends" if math.isinf(until) else format_time(until)
    return f"kept from deletion by the storage until {end}"
