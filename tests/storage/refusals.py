"""Check the form of the error that a storage raises when its service refuses a request."""

from __future__ import annotations

import pytest

from bkctl.errors import StorageError
from bkctl.storage.base import Storage, TransientError
from bkctl.storage.retry import RetryStorage
from bkctl.storage.url import open_backend, parse_storage
from tests.storage.servers import Clock

SECRET = "HIDDEN"


def retrying(url: str) -> tuple[Storage, Clock]:
    """Open a storage with retries, and return it with the fake clock that times its backoff."""
    storage = open_backend(parse_storage(url))
    assert isinstance(storage, RetryStorage)
    clock = Clock()
    storage.clock, storage.sleep = clock, clock.sleep
    return storage, clock


def refused(storage: Storage, match: str) -> None:
    """Assert that every call fails permanently, with one line naming the storage and no secret."""
    for attempt in (
        lambda: list(storage.list()),
        lambda: storage.list_folders(),
        lambda: storage.write("report", b"1"),
    ):
        with pytest.raises(StorageError, match=match) as e:
            attempt()
        assert str(e.value).startswith(storage.url)
        assert str(e.value).isprintable()
        assert SECRET not in str(e.value)
        assert not isinstance(e.value, TransientError)
