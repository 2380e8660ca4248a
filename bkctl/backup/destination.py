"""Notice that a repository has vanished, as it does if its file system is not mounted.

The repository cannot record its own absence. Each machine therefore notes the directories that it
has backed up to, with their mount points. Losing a note only loses a warning.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path

from bkctl.backup.request import BackupRequest
from bkctl.process.files.ownership import resolve_links
from bkctl.process.files.reads import exists
from bkctl.process.files.replacing import replace_file
from bkctl.process.folders import state_directory
from bkctl.verdict.notice import Notify


def check_destination(request: BackupRequest, notify: Notify) -> None:
    """Warn if the repository's directory has vanished or is no longer on the same mount."""
    if request.storage.scheme != "local":
        return
    path, mount = Path(request.storage.path), ""
    with suppress(OSError):
        mount = os.fsdecode(_note_of(path).read_bytes())
    is_continued = bool(request.incremental or request.scope.start_ts)
    has_parent = os.path.exists(path.parent)
    if _is_unmounted(mount):
        notify(
            f"{path} was on the file system at {mount}, which is not mounted, so this backup goes "
            f"to the one at {_mount_point(path)}. Mount it again; if the repository was moved, "
            f"delete {_note_of(path)}"
        )
    elif mount and (is_continued or not has_parent) and _is_empty(path):
        notify(
            f"the earlier backups in {path} are gone, so a new repository is started there; check "
            "that its file system is mounted"
        )
    elif request.incremental and not has_parent:
        notify(
            f"{path.parent} does not exist, so a new repository is started in {path}; unless this "
            "is the first backup, check --storage, and that its file system is mounted"
        )


def remember_destination(request: BackupRequest) -> None:
    """Save the mount point of a local repository, so that a later backup notices if it changes.

    A failure to save it is ignored.
    """
    path = Path(request.storage.path)
    if request.storage.scheme != "local" or _is_empty(path):
        return
    note, mount = _note_of(path), _mount_point(path)
    home = os.path.expanduser("~")
    if note.is_relative_to(home) and not os.path.isdir(home):
        return  # A service account's home, such as /nonexistent, must not be created.
    with suppress(OSError):
        known = os.fsdecode(note.read_bytes()) if exists(note) else ""
        if known != mount and not _is_unmounted(known):
            resolve_links(note.parent).mkdir(parents=True, exist_ok=True)
            replace_file(note, os.fsencode(mount), 0o600)


def _note_of(path: Path) -> Path:
    return state_directory() / ".destinations" / hashlib.sha256(bytes(path)).hexdigest()[:16]


def _is_unmounted(mount: str) -> bool:
    if not mount.startswith("/"):
        return False
    # Looking into the directory first triggers an automount.
    return not (os.path.exists(f"{mount}/.") and os.path.ismount(mount))


def _mount_point(path: Path) -> str:
    real = Path(os.path.realpath(path))
    return str(next(filter(os.path.ismount, (real, *real.parents)), "/"))


def _is_empty(path: Path) -> bool:
    try:
        return not os.listdir(path)
    except OSError as e:
        return isinstance(e, FileNotFoundError)
