"""The place of a restored directory: what may be there before, and how it comes to be there.

All is made in a private folder beside it, which gets its name, or changes places with it, in one
step.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec import Struct

from bkctl.errors import StorageError, UsageError
from bkctl.maintain.fetch.local_files import FETCHED
from bkctl.process import interrupts
from bkctl.process.files.exchange import can_exchange, exchange
from bkctl.process.folders import PrivateFolder
from bkctl.process.shortage import reason_of
from bkctl.restore.directory.manifest import Held, HeldBackup, RestoredDirectory, is_restored
from bkctl.restore.plan import RestorePlan, RestoreRequest

_TEMPORARY = ".bkctl-tmp-"


class TargetDirectory(Struct, frozen=True):
    """Where the store is to be: `path` is real, and new or empty unless there is an `older` one."""

    path: Path
    older: RestoredDirectory | None = None

    def has_all_of(self, wanted: Held) -> bool:
        """Whether it holds all that is wanted; UsageError where it holds anything else, too."""
        if self.older is None:
            return False
        held = self.older.held
        if (held.start_key, held.end_key) != (wanted.start_key, wanted.end_key):
            raise UsageError(
                f"{self.path} holds other keys than are asked for; give the same --start-key and "
                "--end-key, or another --to"
            )
        last, asked = held.backups[-1], wanted.backups[-1]
        is_later = (last.end_ts or 0) > (asked.end_ts or 0)
        if is_later or not last.is_of_same_data(asked):
            why = "ends later than" if is_later else "is of other data than"
            raise UsageError(
                f"{self.path} holds backup {last.name}, which {why} {asked.name}; give another "
                "--to, or remove the directory first"
            )
        return held.backups == wanted.backups


def check_target(request: RestoreRequest, local_root: Path | None) -> TargetDirectory:
    """Look at what is at `request.target`; UsageError unless the store can be put there."""
    path = Path(os.path.realpath(request.target))
    older: RestoredDirectory | None = None
    try:
        if path.exists() and (not path.is_dir() or any(path.iterdir())):
            if request.update and path.is_dir():
                older = RestoredDirectory(path)
            else:
                advice = " (or --update)" if is_restored(path) else ""
                raise UsageError(
                    f"{path} exists and is not an empty directory; give another --to{advice}"
                )
    except OSError as e:
        raise UsageError(f"{path}: cannot be read ({reason_of(e)}); check --to") from None
    if os.path.ismount(path):
        raise UsageError(f"{path} is a mount point; give a directory below it with --to")
    if local_root is not None and path.is_relative_to(os.path.realpath(local_root)):
        raise UsageError(f"{path} lies in the repository itself; give another --to")
    return TargetDirectory(path, older)


def held_by(plan: RestorePlan, request: RestoreRequest) -> Held:
    """What the directory will hold."""
    backups = tuple(HeldBackup.of(backup) for backup in plan.chain)
    return Held(backups, request.start_key, request.end_key)


@contextmanager
def building(target: TargetDirectory, notify: Callable[[str], None]) -> Iterator[PrivateFolder]:
    """A folder beside the target, gone at the end; so are parents made for it, on failure.

    What was fetched stays, unless the block has closed the folder, and is in the next one for the
    same target; `notify` is told so.
    """
    made: list[Path] = []
    parent = target.path.parent
    try:
        with _making(parent):
            _make_parents(parent, made)
        folder = PrivateFolder(f"{target.path.name}{_TEMPORARY}", parent, _making, kept=FETCHED)
        try:
            if target.older is not None and not can_exchange(folder.path):
                raise UsageError(
                    f"{parent}: this file system cannot exchange two directories in one step, "
                    "which --update needs; give another --to"
                )
            yield folder
        finally:
            folder.leave()
            if folder.path.exists():
                notify(
                    f"what was fetched is kept in {folder.path}: the next restore to "
                    f"{target.path} goes on from there"
                )
    finally:
        if not target.path.exists():
            for path in reversed(made):
                with suppress(OSError):
                    path.rmdir()


def publish(db_dir: Path, target: TargetDirectory) -> None:
    """Put the finished store where it belongs, in one step; an older one is in its place then.

    Raises StorageError where something else is there by now, or was written to it: that stays.
    """
    path = target.path
    try:
        if target.older is not None:
            with target.older.unchanged(), interrupts.settling():
                exchange(db_dir, path)
                _sync(path.parent)
            return
        with interrupts.settling():
            os.rename(db_dir, path)
            _sync(path.parent)
    except UsageError as e:
        raise StorageError(f"{e}; nothing is restored") from None
    except OSError as e:
        if e.errno in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR):
            raise StorageError(
                f"{path}: was made or filled meanwhile; nothing is restored"
            ) from None
        raise StorageError(f"{path}: cannot be made ({reason_of(e)}); check --to") from None


@contextmanager
def _making(place: Path) -> Iterator[None]:
    try:
        yield
    except OSError as e:
        raise UsageError(
            f"{e.filename or place}: cannot be made ({reason_of(e)}); check --to"
        ) from None


def _make_parents(path: Path, made: list[Path]) -> None:
    if not path.is_dir():
        _make_parents(path.parent, made)
        path.mkdir()
        made.append(path)
        _sync(path.parent)


def _sync(folder: Path) -> None:
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
