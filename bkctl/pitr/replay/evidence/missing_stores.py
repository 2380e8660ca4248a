"""Find a store that a backup has read, but that does not write to the log backup's directory.

Every running store saves the task's checkpoint in a file of its own, even if it is idle. If its
host has not mounted the directory, it writes to its own disk, and the checkpoint still advances.
A store that was removed leaves its file behind, so an old checkpoint alone means nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from bkctl.codec.tso import compose
from bkctl.pitr.log.backup import LogBackup, encoded_range
from bkctl.pitr.replay.evidence.loss_signs import LossSign
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import StoreSequence
from bkctl.repository.backupmeta.names import REPORT_NAME
from bkctl.repository.catalog.entries.file_stats import parse_origin

# Two of TiKV's default flush intervals, by which a healthy checkpoint can lag.
_MOST_LAG = compose(360_000)
# The stores save a task's first checkpoint one after the other.
_FIRST_CHECKPOINT = compose(180_000)


class BaseStores(Struct, frozen=True):
    """A backup that ends at `end_ts`. `sequences` has its stores, if it records them."""

    backup_dir: BackupDir
    end_ts: int
    sequences: Sequence[StoreSequence]

    def least_checkpoints(self) -> dict[str, int]:
        """Map each store to the checkpoint that it must have reached.

        br gets files only from running stores, but bkctl also reads the disk of one that is down,
        and may have been since before the task.
        """
        if self.sequences:
            return {str(each.store_id): 0 for each in self.sequences if not each.was_down}
        is_own = self.backup_dir.storage.stat(self.backup_dir.object_name(REPORT_NAME)) is not None
        least = 0 if is_own else self.end_ts - _MOST_LAG
        prefix = self.backup_dir.object_name("")
        origins = (parse_origin(e.name.removeprefix(prefix)) for e in self.backup_dir.list_files())
        return {str(e.store_id): least for e in origins if e and e.store_id}


def missing_store(log: LogBackup, base: BaseStores) -> LossSign | None:
    """Return a sign if the log has no checkpoint and no flush that a store of `base` must have."""
    times = log.range
    if times.end_ts <= max(base.end_ts, log.task_start_ts + _FIRST_CHECKPOINT):
        return None
    saved = log.store_checkpoints()
    missing = {
        store
        for store, least in base.least_checkpoints().items()
        if store not in saved or 0 < saved[store] < least
    }
    later = base.end_ts, times.end_ts, *encoded_range(b"", b"")
    for part in log.index.select(*later, is_write=True, in_order=False) if missing else ():
        missing.difference_update(part.path.split("/")[3:4])  # v1/DATE/HOUR/STORE
        if not missing:
            break
    if not missing:
        return None
    evidence = (
        f"it has no current checkpoint and no flush of store {', '.join(sorted(missing, key=int))}"
        f", which backup {base.backup_dir.name} has read. Check that every TiKV host has mounted "
        "the log's directory, and copy the files that a host wrote to its own disk"
    )
    return LossSign(base.end_ts, evidence)
