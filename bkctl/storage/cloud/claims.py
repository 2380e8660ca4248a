"""One writer at a time, in a bucket whose service has no conditions: who claims a name first.

    1. write    .bkctl-tmp-claim-HASH-TOKEN at the root; HASH is that of the object's name
    2. list     the claims of that name: who is not alone withdraws, and comes again a little later
    3. look     at the object, and write it
    4. remove   the claim

Of any two, one lists after both have claimed, and so sees the other. A claim that its writer left
behind, killed perhaps, does not count once it is ten minutes old by the service's own clock; nobody
writes so late after his claim. That is safe where a listing shows all that was written before it,
as those of all services do that are known here.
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
    """What claims are made with; names are those of the storage, hidden ones as well."""

    @property
    def url(self) -> str:
        """For errors."""

    def put_mark(self, name: str) -> None:
        """Write an empty object."""

    def marks(self, prefix: str) -> list[tuple[str, float]]:
        """The objects whose names begin so, and when each was written, in unix seconds."""

    def remove_mark(self, name: str) -> None:
        """Remove one, if it is there."""


@contextmanager
def alone_with(
    marks: ClaimObjects, name: str, clock: Callable[[], float] = time.monotonic
) -> Iterator[Callable[[], None]]:
    """Within the block nobody else writes this name who claims it, too.

    What it gives is to be called right before writing. Both raise TransientError where it is to be
    tried again.
    """
    check_name(name)
    begun = f"{TEMPORARY_PREFIX}claim-{hashlib.sha256(name.encode()).hexdigest()[:32]}-"
    own, since = begun + secrets.token_hex(8), clock()

    def check() -> None:
        if clock() - since > _MOST_SECONDS:
            raise _again(marks.url, name, "took too long to be claimed")

    marks.put_mark(own)
    try:
        found = dict(marks.marks(begun))
        if own not in found:
            raise _again(marks.url, name, "cannot be claimed, as its claim does not show")
        others = {each: at for each, at in found.items() if each != own}
        for old in [each for each, at in others.items() if found[own] - at > _OLD_SECONDS]:
            marks.remove_mark(old)
            del others[old]
        if others:
            raise _again(marks.url, name, "is claimed by another run at this moment")
        yield check
    finally:
        marks.remove_mark(own)


def _again(url: str, name: str, what: str) -> TransientError:
    line = failure(url, name, what, "let one run at a time write there if this comes again")
    return TransientError(str(line), is_answer=True)
