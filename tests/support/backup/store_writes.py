"""Write a key into a store between two backups."""

from __future__ import annotations

import time

from bkctl.codec.tso import compose
from examples.tikv_store import TikvStore


def put(store: TikvStore, keys: range, seconds_ago: int) -> None:
    for number in keys:
        ts = compose(int((time.time() - seconds_ago) * 1000)) + 10 * number
        key = b"key %d" % number
        store.must_prewrite_put(key, b"value" * 60, key, ts)
        store.must_commit(key, ts, ts + 5)
