"""Copy a br log backup, or bring an earlier copy up to date, while its task may be running.

The checkpoint files define how far a log can be restored. They are read first and written last, so
an interrupted copy is a valid log that ends earlier.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from bkctl.errors import UsageError
from bkctl.maintain.copy.backup import BackupCopy, CopyContext, WantedFile
from bkctl.pitr.log.restores import DESCRIPTION_NAME, RESTORES_FOLDER
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.own_files import LOG_DATA_FOLDER, LOG_LOCK, LOG_TRUNCATION_NAME
from bkctl.repository.backupmeta.names import LOCK_NAME, META_NAME, TAGS_NAME
from bkctl.repository.catalog.logs.log_backup import (
    BASE,
    CHECKPOINT_FOLDER,
    METADATA_FOLDER,
    MIGRATIONS_FOLDER,
    list_log_files,
)
from bkctl.storage.base import NotFoundError, Storage, map_concurrently
from bkctl.verify.files.file import Finding

_MAX_SMALL_FILE = 1 << 20
# Nothing would ever release the copy of a running restore's lock.
_LOCK = re.compile(f"{LOG_DATA_FOLDER}/{LOG_LOCK}")
# `restore --tidb` deletes its lists of files as it finishes, possibly during the copy.
_LIST = re.compile(rf"{RESTORES_FOLDER}/[^/]+/sst_files/\d+_[0-9a-f]+_\d+")


class LogCopy:
    """Copies a br log backup to another repository, or updates an earlier copy of it.

    `files` counts the files of the log backup, and `kept` counts those that the target already had.
    """

    def __init__(
        self,
        source: Storage,
        source_dir: BackupDir,
        target: Storage,
        target_dir: BackupDir,
        context: CopyContext,
    ) -> None:
        self._source, self._source_dir, self._target, self._target_dir = (
            source,
            source_dir,
            target,
            target_dir,
        )
        self._context = context
        self.files = self.size = self.kept = 0

    def run(self, check_lock: Callable[[], None]) -> tuple[Finding, ...]:
        """Copy the files that the target is missing, and return the problems found in them.

        Raise UsageError if the target directory has unrelated files. Raise StorageError if a
        storage fails, and CancelledError if the copy is cancelled.
        """
        checkpoints = self._read_small(
            *list_log_files(self._source, self._source_dir, CHECKPOINT_FOLDER)
        )
        metadata = list_log_files(self._source, self._source_dir, METADATA_FOLDER)
        data = {
            name: size
            for name, size in list_log_files(
                self._source, self._source_dir, LOG_DATA_FOLDER
            ).items()
            if not name.startswith((f"{METADATA_FOLDER}/", f"{CHECKPOINT_FOLDER}/"))
            and not (_LOCK.fullmatch(name) or _LIST.fullmatch(name))
        }
        self.files, self.size = len(data) + len(metadata), sum((data | metadata).values())
        if not self._target_dir.is_complete() and self._target_dir.list_files():
            raise UsageError(
                f"cannot copy the log backup: {self._target_dir.where} has other files, which do "
                "not belong to an earlier copy of it. Move them away, or copy to another "
                "repository"
            )
        self._write(self._read_small(META_NAME, LOCK_NAME, TAGS_NAME))
        present = list_log_files(self._target, self._target_dir, LOG_DATA_FOLDER)
        # br rewrites these in place, and their size can stay the same.
        for name in data:
            if name == BASE or name.endswith(f"/{DESCRIPTION_NAME}"):
                present.pop(name, None)
        # A migration needs the files that it names, and rewritten metadata needs the migration.
        migrations = {
            name: data.pop(name) for name in list(data) if name.startswith(f"{MIGRATIONS_FOLDER}/")
        }
        for files in (data, migrations, metadata):
            if findings := self._copy(files, present):
                return findings
        check_lock()
        # The truncation point is read last: files before it may have been deleted meanwhile.
        self._write(self._read_small(LOG_TRUNCATION_NAME) | checkpoints)
        return ()

    def _copy(self, sizes: dict[str, int], present: dict[str, int]) -> tuple[Finding, ...]:
        new = [WantedFile(name, size) for name, size in sizes.items() if present.get(name) != size]
        self.kept += len(sizes) - len(new)
        copier = BackupCopy(self._source_dir, self._target_dir, self._target, self._context)
        staging = self._target.staging_dir(self._target_dir.name) or self._context.folder

        def copy_one(numbered: tuple[int, WantedFile]) -> Finding | None:
            number, file = numbered
            if problem := copier.copy_file(file, staging / f"{number:08d}"):
                return Finding(
                    file.name,
                    None,
                    (
                        f"{problem}. If br log truncate ran, copy again: it may have removed the "
                        "file during the copy"
                    ),
                )
            self._context.report_bytes(file.size)
            return None

        findings = tuple(filter(None, map_concurrently(copy_one, enumerate(new))))
        self._target.discard_staging(self._target_dir.name)
        return findings

    def _read_small(self, *names: str) -> dict[str, bytes]:
        """Read small files of the source log backup into a dict by name, skipping missing ones."""
        found = {}
        for name in names:
            try:
                found[name] = self._source.read(self._source_dir.object_name(name), _MAX_SMALL_FILE)
            except NotFoundError:
                continue
        return found

    def _write(self, files: dict[str, bytes]) -> None:
        for name, content in files.items():
            self._target.write(self._target_dir.object_name(name), content)
