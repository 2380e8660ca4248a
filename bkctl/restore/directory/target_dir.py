"""Validates the target directory of a restore, and moves the finished store into place.

The store is built in a private directory next to the target, and then atomically renamed to the
target or exchanged with it.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec import Struct

from bkctl.errors import StorageError, UsageError
from bkctl.maintain.fetch.local_files import FETCHED
from bkctl.process import interrupts
from bkctl.process.files.exchange import can_exchange, exchange
from bkctl.process.files.reads import exists, is_dir
from bkctl.process.files.sync import sync_directory_at
from bkctl.process.folders import PrivateFolder
from bkctl.process.shortage import os_error_reason
from bkctl.restore.directory.manifest import (
    RestoredBackup,
    RestoredContents,
    RestoredDirectory,
    is_restored,
)
from bkctl.restore.plan import RestorePlan, RestoreRequest
from bkctl.verdict.notice import Notify

_TEMPORARY = ".bkctl-tmp-"


class TargetDirectory(Struct, frozen=True):
    """The directory to restore into, with symbolic links resolved.

    It is normally absent or empty. With `--update`, `older` is the earlier restore that it holds.
    """

    path: Path
    older: RestoredDirectory | None = None

    def is_up_to_date(self, wanted: RestoredContents) -> bool:
        """Return whether the directory already contains exactly the backup chain in `wanted`.

        Raise UsageError if the directory cannot be updated to that chain, because it holds a
        different key range, a later backup, or a backup of another cluster or store.
        """
        if self.older is None:
            return False
        held = self.older.held
        if (held.start_key, held.end_key) != (wanted.start_key, wanted.end_key):
            raise UsageError(
                f"cannot update {self.path}: it was restored with a different key range. Pass the "
                "same --start-key and --end-key, or restore into a new directory with --to"
            )
        last, requested = held.backups[-1], wanted.backups[-1]
        is_later = (last.end_ts or 0) > (requested.end_ts or 0)
        if is_later or not last.has_same_source(requested):
            is_newer_or_unrelated_to = (
                "ends later than" if is_later else "is from a different cluster, store or mode than"
            )
            raise UsageError(
                f"cannot update {self.path}: it holds backup {last.name}, which "
                f"{is_newer_or_unrelated_to} {requested.name}. Restore into a new directory with "
                "--to, or remove the directory first"
            )
        return held.backups == wanted.backups


def check_target(request: RestoreRequest, local_root: Path | None) -> TargetDirectory:
    """Check the directory that a restore will write to, and return it with symlinks resolved.

    Raise UsageError if the directory is a mount point, is inside the local backup repository
    `local_root`, or is not empty. With `--update`, it may hold an unmodified earlier restore.
    """
    path = Path(os.path.realpath(request.target))
    if os.path.ismount(path):
        raise UsageError(
            f"cannot restore into {path}: it is a mount point. Specify a subdirectory of it "
            "with --to"
        )
    older: RestoredDirectory | None = None
    try:
        if exists(path) and (not is_dir(path) or any(path.iterdir())):
            if request.update and is_dir(path):
                older = RestoredDirectory(path)
            else:
                advice = (
                    ", or pass --update to update the earlier restore" if is_restored(path) else ""
                )
                raise UsageError(
                    f"{path} exists and is not an empty directory. Specify a new or empty "
                    f"directory with --to{advice}"
                )
    except OSError as e:
        raise UsageError(
            f"{path}: cannot read the target directory: {os_error_reason(e)}. Check --to"
        ) from None
    if local_root is not None and path.is_relative_to(os.path.realpath(local_root)):
        raise UsageError(
            f"cannot restore into {path}: it is inside the backup repository. Specify a "
            "directory outside the repository with --to"
        )
    return TargetDirectory(path, older)


def planned_contents(plan: RestorePlan, request: RestoreRequest) -> RestoredContents:
    """Return the backup chain and key range that the directory will contain after the restore."""
    backups = tuple(RestoredBackup.of(backup) for backup in plan.chain)
    return RestoredContents(backups, request.keys.start_key, request.keys.end_key)


@contextmanager
def building(target: TargetDirectory, notify: Notify) -> Iterator[PrivateFolder]:
    """Yield a temporary directory next to the target, in which the restored store is built.

    On exit, the directory is removed, except for the backup files downloaded into it. Those are
    kept for the next attempt, and `notify` receives a message that says where. To remove them too,
    the caller closes the yielded directory.

    If the restore fails, any parent directories that were created for the target are removed.
    """
    created_parents: list[Path] = []
    parent = target.path.parent
    try:
        with _making(parent):
            _make_parents(parent, created_parents)
        folder = PrivateFolder(f"{target.path.name}{_TEMPORARY}", parent, _making, kept=FETCHED)
        try:
            if target.older is not None and not can_exchange(folder.path):
                raise UsageError(
                    f"{parent}: cannot use --update because this file system cannot exchange two "
                    "directories atomically. Restore into a new directory with --to"
                )
            yield folder
        finally:
            folder.leave()
            if exists(folder.path):
                notify(
                    f"the files fetched so far are kept in {folder.path}; the next restore to "
                    f"{target.path} will reuse them"
                )
    finally:
        if not exists(target.path):
            for path in reversed(created_parents):
                with suppress(OSError):
                    path.rmdir()


def publish(db_dir: Path, target: TargetDirectory) -> None:
    """Atomically move the restored store from `db_dir` to the target directory.

    If the target already holds a store, the two directories are swapped. If another process has
    created or modified the target during the restore, leave it unchanged and raise StorageError.
    """
    path = target.path
    try:
        if target.older is not None:
            with target.older.unchanged(), interrupts.settling():
                exchange(db_dir, path)
                sync_directory_at(path.parent)
            return
        with interrupts.settling():
            os.rename(db_dir, path)
            sync_directory_at(path.parent)
    except UsageError as cannot_update_error:
        raise StorageError(f"{cannot_update_error}; nothing was restored") from None
    except OSError as e:
        if e.errno in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR):
            raise StorageError(
                f"{path}: another process created or wrote to the target directory during the "
                "restore; nothing was restored. Specify a new directory with --to"
            ) from None
        raise StorageError(
            f"{path}: cannot create the target directory: {os_error_reason(e)}. Check --to"
        ) from None


@contextmanager
def _making(place: Path) -> Iterator[None]:
    try:
        yield
    except OSError as e:
        raise UsageError(
            f"{e.filename or place}: cannot create the directory: {os_error_reason(e)}. Check --to"
        ) from None


def _make_parents(path: Path, made: list[Path]) -> None:
    if not is_dir(path):
        _make_parents(path.parent, made)
        path.mkdir()
        made.append(path)
        sync_directory_at(path.parent)
