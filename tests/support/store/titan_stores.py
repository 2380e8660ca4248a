"""Build Titan stores, and compare their scans with a model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from bkctl.mvcc.entries.accounting import Accounting
from bkctl.store.scan.decoded_blocks import UnreadableError
from tests.store.titan.blob_writer import LZ4, SNAPPY, ZSTD
from tests.store.titan.titan_store import TitanStore
from tests.support.backup_model import History
from tests.support.mvcc.scans import scan

DICTIONARY = b"".join(b"%05d" % i for i in range(300))
FORMS: tuple[dict[str, object], ...] = (
    {"version": 1, "codec": SNAPPY},
    {"version": 2, "codec": LZ4},
    {"version": 2, "codec": ZSTD, "dictionary": DICTIONARY},
    {"codec": LZ4, "dictionary": DICTIONARY},
    {"block_size": 4096},
    {"codec": ZSTD},
)


class NotAsColumns:
    """A stand-in for the vectorized readers that always fails, to force the fallback readers."""

    def __init__(self, *_: object) -> None:
        raise UnreadableError("not as columns")


def figures(counted: Accounting) -> tuple[int, int, int]:
    return counted.total_kvs, counted.total_bytes, counted.crc64xor


def many_values(count: int = 300) -> History:
    """Keys with values of many sizes, every third of which comes twice."""
    history = History()
    for i in range(count):
        key = b"k%05d" % i
        for ts in (10, 20)[: 1 + (i % 3 == 0)]:
            history.must_prewrite_put(key, b"%05d" % (i + ts) * (40 + i * 7 % 400), key, ts)
            history.must_commit(key, ts, ts + 1)
    return history


def made(path: Path, history: History, *, flush: bool = True, per_file: int = 100) -> Path:
    store = TitanStore(path, per_file=per_file, forms=FORMS)
    history.replay(store)
    store.close(flush=flush)
    return path


def assert_shows(history: History, source: Any, start_ts: int, end_ts: int) -> None:
    expected = history.expected(start_ts, end_ts)
    _, counted, default_kvs = scan(source, start_ts, end_ts)
    assert figures(counted) == (expected.kvs, expected.bytes, expected.crc64xor)
    assert default_kvs == expected.default_kvs
