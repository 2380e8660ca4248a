"""Describe what the workers do with the batches of records that they scan."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field

from bkctl.process.files.trees import remove_folder
from bkctl.process.folders import PrivateFolder
from bkctl.repository.backupmeta.names import CHECKPOINT_FOLDER
from bkctl.source.worker.messages import DEFAULT_SST_MAX_SIZE, BackupTask
from bkctl.sst.write.writer import Compression

if TYPE_CHECKING:
    from bkctl.codec.cipher import Cipher
    from bkctl.storage.base import Storage
    from bkctl.storage.url import StorageSpec


class ScanOutput(Struct, frozen=True):
    """The directory `name` of a storage, to which the workers write each range's files.

    - `spec`: how a worker opens `storage`.
    - `records`: the subdirectory for checkpoints.
    - `rate_limit`: limits writes, in bytes per second across all workers.
    - `by_table`: whether each SST file holds the rows or one index of one table.
    - `specify`: can replace the workers' task with one that writes another format than SST.
    """

    storage: Storage
    spec: StorageSpec
    name: str
    records: str = CHECKPOINT_FOLDER
    compression: Compression = field(default_factory=Compression)
    sst_max_size: int = DEFAULT_SST_MAX_SIZE
    cipher: Cipher | None = None
    rate_limit: int | None = None
    by_table: bool = False
    specify: Callable[[BackupTask], BackupTask] = lambda task: task

    @property
    def staging_name(self) -> str:
        """The name of the staging directory. Writers with their own checkpoints each have one."""
        return self.name if self.records == CHECKPOINT_FOLDER else f"{self.name}/{self.records}"

    @contextlib.contextmanager
    def staging(self, work_dir: Path | None) -> Iterator[Path]:
        """Yield the directory in which files are written before they are saved; remove it on exit.

        This is the storage's own staging directory if it has one, otherwise a private temporary
        directory.
        """
        given = self.storage.staging_dir(self.staging_name)
        if given is None:
            with PrivateFolder("bkctl-staging-", work_dir) as folder:
                yield folder
            return
        try:
            yield given
        finally:
            remove_folder(given)
