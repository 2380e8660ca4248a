"""What people have marked a backup with: that it is pinned, and tags.

    <backup name>/tags.json    {"pinned": true, "tags": ["monthly"], "token": "9f3c..."}

It lies beside backupmeta and never in it, as a published backup does not change, and br passes over
it. Whoever changes it exchanges what was read, so that of two changes at once both count; the token
makes each content another one. A backup without marks has no such object.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct, field

from bkctl.codec.json_struct import decode
from bkctl.errors import CorruptionError, UsageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backupmeta.names import TAGS_NAME
from bkctl.storage.base import AlreadyExistsError, ChangedError, NotFoundError, Storage, failure

MAX_TAGS = 32
_MAX_TAG = 64
_MAX_BYTES = 64 << 10
_TRIES = 20


class Marks(Struct, frozen=True):
    """A backup's marks; `tags` are sorted, and each is there once."""

    is_pinned: bool = field(name="pinned")
    tags: tuple[str, ...]


NO_MARKS = Marks(False, ())
# What cannot be read may have said so.
UNREADABLE = Marks(True, ())


def check_tag(tag: str) -> None:
    """Refuse, with UsageError, what can be no tag."""
    if not _is_tag(tag):
        shown = tag if len(tag) <= _MAX_TAG else tag[:_MAX_TAG] + "..."
        raise UsageError(
            f"tag {shown!a} cannot be one; use up to {_MAX_TAG} characters without space or comma"
        )


def _is_tag(tag: str) -> bool:
    return (
        0 < len(tag) <= _MAX_TAG
        and tag.isprintable()
        and not any(character.isspace() or character == "," for character in tag)
    )


def read_marks(storage: Storage, backup_dir: BackupDir) -> Marks:
    """What a backup is marked with. Raises CorruptionError for what cannot be read as that."""
    data = _read(storage, backup_dir)
    return NO_MARKS if data is None else _parse(data, f"{backup_dir.where}: {TAGS_NAME}")


def changed(before: Marks, change: Callable[[Marks], Marks], where: str) -> Marks:
    """What `change` makes of marks. Raises UsageError for too many tags."""
    after = change(before)
    if len(after.tags) > MAX_TAGS:
        raise UsageError(f"{where}: would have more than {MAX_TAGS} tags")
    return after


def change_marks(
    storage: Storage, backup_dir: BackupDir, change: Callable[[Marks], Marks]
) -> Marks:
    """Replace a backup's marks by what `change` makes of them, perhaps more than once; give those.

    Marks that cannot be read count as a pin. Raises UsageError for too many tags, StorageError.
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
    raise failure(storage.url, name, "is changed by others all the time", "try again")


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
    raise CorruptionError(f"{where}: tells no marks; the backup counts as pinned")
