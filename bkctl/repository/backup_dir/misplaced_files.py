"""Find the missing files of a backup that br took, if they were collected into other directories.

With `local://`, each TiKV node writes its files to its own disk. They are often gathered in one
directory per node, inside the backup's directory or next to it, while backupmeta has other paths:

    backup/backupmeta               lists 1/a.sst and 4/b.sst
    backup/node1/1/a.sst
    backup/node2/4/b.sst
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterable, Iterator
from posixpath import basename, dirname, join

from msgspec import Struct

from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.br_compat import is_own
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta
from bkctl.repository.backupmeta.names import CACHE_FOLDER, CHECKS_FOLDER, LOCKS_FOLDER, META_NAME
from bkctl.storage.base import ObjectInfo, Storage

_LOCAL = "local://"
_SHOWN_FOLDERS = 10


class MisplacedFile(Struct, frozen=True):
    """A backup file in the wrong directory, with its `expected` and its `found` object name."""

    file: BackupFile
    expected: str
    found: str


def find_misplaced_files(backup_dir: BackupDir, meta: BackupMeta) -> list[MisplacedFile]:
    """Return the missing files for which another directory has a file of that name and size."""
    if is_own(meta.br_version):
        return []
    own = backup_dir.list_files()
    present = {info.name for info in own}
    missing = [file for file in meta.files if backup_dir.object_name(file.name) not in present]
    if not missing:
        return []
    expected = {backup_dir.object_name(file.name) for file in meta.files}
    wanted = {basename(file.name): file for file in missing}
    found: dict[str, MisplacedFile] = {}
    for info in (*own, *_next_to(backup_dir)):
        file = wanted.get(basename(info.name))
        if file is not None and file.size in (0, info.size) and info.name not in expected:
            place = backup_dir.object_name(file.name)
            found.setdefault(file.name, MisplacedFile(file, place, info.name))
    return list(found.values())


def _next_to(backup_dir: BackupDir) -> Iterator[ObjectInfo]:
    """Yield the files of the repository's directories that are not backups."""
    storage = backup_dir.storage
    if backup_dir.object_name(""):
        for folder in storage.list_folders():
            is_own = folder in (LOCKS_FOLDER, CHECKS_FOLDER, CACHE_FOLDER)
            if not is_own and storage.stat(f"{folder}/{META_NAME}") is None:
                yield from storage.list(folder)


def describe_misplaced(storage: Storage, files: Iterable[MisplacedFile]) -> str:
    """Return a message that says where the misplaced `files` are, and how to move them back."""
    moves = Counter(map(_folders, files))
    root = storage.url.partition("?")[0].removeprefix(_LOCAL)
    paths = [(join(root, source, ""), join(root, target, "")) for source, target in sorted(moves)]
    shown = paths[:_SHOWN_FOLDERS]
    sources = ", ".join(dict.fromkeys(source for source, _ in shown))
    if storage.url.startswith(_LOCAL) and all(map(_is_whole_folder, moves)):
        links = (shlex.join(["cp", "-rln", f"{source}.", target]) for source, target in shown)
        remedy = f"link them into place with `{' && '.join(links)}`"
    else:
        steps = ", ".join(f"from {source} to {target}" for source, target in shown)
        remedy = f"move each to its path in backupmeta, keeping subdirectories: {steps}"
    more = f" and {len(paths) - len(shown):,} more directories" if len(paths) > len(shown) else ""
    return (
        f"files of the backup ({moves.total():,}) are in {sources}{more}, where backupmeta does "
        f"not list them; {remedy}"
    )


def _folders(file: MisplacedFile) -> tuple[str, str]:
    """Return the source and target directory for moving a misplaced file to its expected path.

    Trailing subdirectories that both paths share are removed.
    """
    source, target = dirname(file.found), dirname(file.expected)
    while source and basename(source) == basename(target):
        source, target = dirname(source), dirname(target)
    return source, target


def _is_whole_folder(move: tuple[str, str]) -> bool:
    """Return whether all contents of a directory can be moved at once.

    `move` is (source, target). The result is False if the target is inside the source.
    """
    source, target = move
    return not join(target, "").startswith(join(source, ""))
