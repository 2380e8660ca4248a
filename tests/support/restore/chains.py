"""Take a chain of nightly backups."""

from random import Random

import pytest

from examples.tikv_store import TikvStore
from tests.restore.into_cluster import Archive
from tests.support.inline_execution import inline
from tests.support.take_backup import backup
from tests.tidb.stores import START_TS

# Each key goes through one sequence of: unchanged, deleted, empty, short and long. The changes come
# after the first pairs, which are compared directly.
SIZES = (..., None, 0, 20, 400)
HISTORIES = [(400, ..., ...)] * 200 + [
    (first, second, third) for first in SIZES for second in SIZES for third in SIZES
]
KEYS = [b"key%03d" % number + b"+" * (number % 11) for number in range(len(HISTORIES))]
NIGHTS = [
    [(key, size) for key, size in zip(KEYS, sizes, strict=True) if size is not ...]
    for sizes in zip(*HISTORIES, strict=True)
]


def write_nights(folder, nights):
    """Write each night's changes, and return the last pairs and each night's end timestamp."""
    pairs, ts, ends = {}, START_TS, []
    with TikvStore(folder / "store") as store:
        for changes in nights:
            for key, size in changes:
                ts += 2
                if size is None:
                    store.must_prewrite_delete(key, key, ts)
                    pairs.pop(key, None)
                else:
                    pairs[key] = Random(ts).randbytes(size)
                    store.must_prewrite_put(key, pairs[key], key, ts)
                store.must_commit(key, ts, ts + 1)
            ends.append(ts + 1)
    return pairs, ends


def take_nights(folder, nights, **options):
    pairs, ends = write_nights(folder, nights)
    with inline():
        for name, start, end in zip(("full", "first", "second"), (0, *ends), ends, strict=False):
            paths = folder / "store", folder / "backups"
            backup(*paths, start_ts=start, end_ts=end, name=name, **options)
    return Archive(folder / "backups", ({}, pairs))


@pytest.fixture(scope="module")
def chain(tmp_path_factory):
    return take_nights(tmp_path_factory.mktemp("changed"), NIGHTS)
