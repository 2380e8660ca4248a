"""Read and change the pin and the tags of a backup.

    <backup name>/tags.json    {"pinned": true, "tags": ["monthly"], "token": "9f3c..."}

They are stored in their own file, which br ignores, because a published backupmeta never changes.
Updates use compare-and-swap, so that concurrent changes are not lost; the random token makes every
version distinct. A backup without a pin or tags has no such file.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct, field

from bkctl.codec.text.json_struct import decode
from bkctl.errors import CorruptionError, UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.names import TAGS_NAME
from bkctl.storage.base import AlreadyExistsError, ChangedError, NotFoundError, Storage, failure

MAX_TAGS = 32
_MAX_TAG = 64
_MAX_BYTES = 64 << 10
_TRIES = 20


class Marks(Struct, frozen=True):
    """The user's marks on a backup: its pin, which protects it from deletion, and its tags.

    `tags` are sorted and unique.
    """

    is_pinned: bool = field(name="pinned")
    tags: tuple[str, ...]


NO_MARKS = Marks(False, ())
# An unreadable tags.json may have contained a pin, so the backup is treated as pinned.
UNREADABLE = Marks(True, ())


def check_tag(tag: str) -> None:
    """Raise UsageError unless a tag has 1 to 64 printable characters and no space or comma."""
    if not _is_tag(tag):
        shortened = tag if len(tag) <= _MAX_TAG else tag[:_MAX_TAG] + "..."
        raise UsageError(
            f"invalid tag {shortened!a}; use 1 to {_MAX_TAG} printable characters without spaces "
            "or commas"
        )


def _is_tag(tag: str) -> bool:
    return (
        0 < len(tag) <= _MAX_TAG
        and tag.isprintable()
        and not any(character.isspace() or character == "," for character in tag)
    )


def read_marks(storage: Storage, backup_dir: BackupDir) -> Marks:
    """Read a backup's pin and tags. Raise CorruptionError if tags.json is invalid."""
    data = _read(storage, backup_dir)
    return NO_MARKS if data is None else _parse(data, f"{backup_dir.where}: {TAGS_NAME}")


def changed(before: Marks, change: Callable[[Marks], Marks], where: str) -> Marks:
    """Return a backup's pin and tags as they would be after `change`, without storing them.

    Raise UsageError if the backup would have too many tags.
    """
    after = change(before)
    if len(after.tags) > MAX_TAGS:
        raise UsageError(
            f"{where}: cannot add the tags: the backup would have more than {MAX_TAGS} tags; "
            "remove some with bkctl tag --remove"
        )
    return after


def change_marks(
    storage: Storage, backup_dir: BackupDir, change: Callable[[Marks], Marks]
) -> Marks:
    """Apply `change` to a backup's stored pin and tags, and return their new state.

    The update is retried if another run changes them at the same time. If tags.json cannot be
    parsed, the backup is treated as pinned. Raise UsageError for too many tags, and StorageError if
    the storage fails.
    """
    name = backup_dir.object_name(TAGS_NAME)
    for _ in range(_TRIES):
        data = _read(storage, backup_dir)
        before = NO_MARKS
        if data is not None:
            try:
                before = _parse(data, name)
            except CorruptionError:
                before = UNREADABLE
        after = changed(before, change, backup_dir.where)
        if after == before:
            return after
        with suppress(AlreadyExistsError, ChangedError):
            if data is None:
                storage.create(name, _encode(after))
            else:
                storage.exchange(name, data, None if after == NO_MARKS else _encode(after))
            return after
    raise failure(
        storage.url, name, "cannot be updated because other processes keep changing it", "try again"
    )


def _read(storage: Storage, backup_dir: BackupDir) -> bytes | None:
    try:
        return storage.read(backup_dir.object_name(TAGS_NAME), _MAX_BYTES)
    except NotFoundError:
        return None


def _encode(marks: Marks) -> bytes:
    document = {"pinned": marks.is_pinned, "tags": marks.tags, "token": os.urandom(16).hex()}
    return json.dumps(document).encode()


def _parse(data: bytes, where: str) -> Marks:
    with suppress(ValueError):
        marks = decode(data, Marks)
        if len(marks.tags) <= MAX_TAGS and all(map(_is_tag, marks.tags)):
            return Marks(marks.is_pinned, tuple(sorted(set(marks.tags))))
    raise CorruptionError(
        f"{where}: the pin and tags cannot be parsed; the backup is treated as pinned, so it will "
        "not be deleted"
    )
