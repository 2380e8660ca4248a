"""Provide mutual exclusion for writers on services that have no conditional writes.

    1. write    the marker .bkctl-tmp-claim-HASH-TOKEN at the root; HASH is from the object's name
    2. list     the markers for that name; if there are others, withdraw and retry later
    3. check    the object, and write it
    4. remove   the marker

Of any two writers, at least one lists after both have written their markers, and so sees the other.
A marker left by a killed writer is ignored once it is ten minutes old by the service's clock; no
writer proceeds that long after writing its marker. This is safe if listings include all earlier
writes, which holds for all services known to bkctl.
"""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Protocol

from bkctl.storage.base import TEMPORARY_PREFIX, TransientError, check_name, failure

_OLD_SECONDS = 600.0
_MOST_SECONDS = 60.0


class ClaimObjects(Protocol):
    """The storage operations for writing, listing and deleting marker objects.

    A marker is an empty object that tells other writers that a write is in progress. Unlike the
    methods of Storage, these methods accept names that are reserved for temporary files.
    """

    @property
    def url(self) -> str:
        """The storage URL, for error messages."""

    def put_mark(self, name: str) -> None:
        """Write an empty marker object, which tells other writers that a write is in progress."""

    def marks(self, prefix: str) -> list[tuple[str, float]]:
        """List the marker objects whose names begin with `prefix`, as (name, Unix write time)."""

    def remove_mark(self, name: str) -> None:
        """Delete the marker object `name` if it exists."""


@contextmanager
def exclusive_claim(
    marks: ClaimObjects, name: str, clock: Callable[[], float] = time.monotonic
) -> Iterator[Callable[[], None]]:
    """Lock the object `name` against other writers for the duration of a `with` statement.

    The lock is a marker object in the bucket, and it expires after a while. Raises TransientError
    if another writer holds the lock.

    Yields a function that the caller must call just before writing. That function raises
    TransientError if the lock has expired.
    """
    check_name(name)
    prefix = f"{TEMPORARY_PREFIX}claim-{hashlib.sha256(name.encode()).hexdigest()[:32]}-"
    own, since = prefix + secrets.token_hex(8), clock()

    def check() -> None:
        if clock() - since > _MOST_SECONDS:
            raise _again(
                marks.url, name, "cannot be written: claiming exclusive access took too long"
            )

    marks.put_mark(own)
    try:
        found = dict(marks.marks(prefix))
        if own not in found:
            raise _again(
                marks.url,
                name,
                (
                    "cannot be written: the claim marker just written is missing from the bucket "
                    "listing, so bkctl cannot rule out a concurrent writer"
                ),
            )
        others = {each: at for each, at in found.items() if each != own}
        for old in [each for each, at in others.items() if found[own] - at > _OLD_SECONDS]:
            marks.remove_mark(old)
            del others[old]
        if others:
            raise _again(marks.url, name, "is currently claimed for writing by another run")
        yield check
    finally:
        marks.remove_mark(own)


def _again(url: str, name: str, what: str) -> TransientError:
    line = failure(
        url, name, what, "if this happens again, let only one run at a time write to this storage"
    )
    return TransientError(str(line), is_answer=True)
