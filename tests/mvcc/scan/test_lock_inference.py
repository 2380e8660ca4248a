"""Tests inferring the status of unfinished transactions in an offline cluster."""

from __future__ import annotations

from typing import Any

import pytest

from bkctl.mvcc.scan.lock_inference import End, infer_txn_outcome
from tests.support.mvcc.locks import START, Locks, lock


def end_of(
    locks: dict[bytes, bytes], ends: dict[bytes, End] | None = None, missing: bytes = b""
) -> End | None:
    store: Any = Locks(locks)

    def home(key: bytes) -> Any:
        return None if missing and key == missing else store

    return infer_txn_outcome(b"p", START, home, lambda key, ts: (ends or {}).get(key))


ASYNC = lock(min_commit_ts=120, secondaries=(b"s", b"t"))
OTHERS = {
    b"s": lock(min_commit_ts=130, secondaries=()),
    b"t": lock(min_commit_ts=110, secondaries=()),
}


@pytest.mark.parametrize(
    ("locks", "end"),
    [
        ({}, (None,)),
        ({b"p": lock()}, (None,)),
        ({b"p": lock(start_ts=99, secondaries=())}, (None,)),
        ({b"p": lock(b"S", secondaries=())}, (None,)),
        ({b"p": lock(min_commit_ts=105, secondaries=())}, (105,)),
        ({b"p": ASYNC, **OTHERS}, (130,)),
        ({b"p": ASYNC, b"s": OTHERS[b"s"]}, (None,)),
        ({b"p": ASYNC, **OTHERS, b"t": lock(start_ts=99, secondaries=())}, (None,)),
        ({b"p": ASYNC, **OTHERS, b"t": lock(b"S", secondaries=())}, (None,)),
        # One that fell back to two phases.
        ({b"p": ASYNC, **OTHERS, b"t": lock()}, (None,)),
        ({b"p": lock(), **OTHERS}, (None,)),
    ],
)
def test_only_an_async_commit_with_all_its_locks_is_committed(
    locks: dict[bytes, bytes], end: End
) -> None:
    assert end_of(locks) == end


def test_record_of_one_key_determines_the_transaction_status() -> None:
    locks = {b"p": ASYNC, b"t": OTHERS[b"t"]}
    assert end_of(locks, {b"s": (125,)}) == (125,)
    assert end_of(locks, {b"s": (None,)}) == (None,)


@pytest.mark.parametrize("key", [b"p", b"s", b"t"])
def test_status_is_not_inferred_if_a_key_is_unavailable(key: bytes) -> None:
    assert end_of({b"p": ASYNC, **OTHERS}, missing=key) is None
