"""A store of several tables that another process has open, and compacts on request."""

from __future__ import annotations

import contextlib
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from examples.tikv_store import TikvStore
from tests.tidb.made import number, row_key, row_v1

TABLES, FIRST_TABLE, COMMIT_TS = 8, 100, 20
END_TS = 1 << 58
"""A timestamp in the year 2004."""

_TIKV = """
import sys, rocksdict as R
def options():
    found = R.Options(raw_mode=True)
    found.set_target_file_size_base(int(sys.argv[2]))
    return found
families = {name: options() for name in ("lock", "write", "raft")}
db = R.Rdict(sys.argv[1], options(), column_families=families)
force = R.CompactOptions()
force.set_bottommost_level_compaction(R.BottommostLevelCompaction.force_optimized())
while True:
    for name in ("default", "write", "raft"):
        db.get_column_family(name).compact_range(None, None, force)
    print(flush=True)
    if not sys.stdin.readline():
        break
"""


def key_of(table: int, row: int) -> bytes:
    return row_key(FIRST_TABLE + table, number(row))


def make_store(
    path: Path,
    rows: int,
    gc_year: int | None = None,
    add: Callable[[TikvStore], None] = lambda store: None,
) -> None:
    """Create a store with a Region for each table, to which `add` can write more.

    `gc_year` is the year of the GC safe point that TiDB has recorded, if any.
    """
    noise = random.Random(1)
    with TikvStore(path) as store, store.batched():
        cuts = [b"", *(key_of(table, 0) for table in range(1, TABLES)), b""]
        store.set_regions([(2 + 2 * n, cuts[n], cuts[n + 1], 5) for n in range(TABLES)])
        for table in range(TABLES):
            for row in range(rows):
                value = b"P\x13v\xfa" + noise.randbytes(250)
                store.write_record(key_of(table, row), COMMIT_TS, value)
        if gc_year is not None:
            point = row_v1({1: b"tikv_gc_safe_point", 2: b"%d0101-00:00:00.000 +0000" % gc_year})
            value = b"P\x13v" + bytes([len(point)]) + point
            store.write_record(row_key(20, number(9)), COMMIT_TS, value)
        add(store)


@contextlib.contextmanager
def running(path: Path, file_size: int = 20_000) -> Iterator[Callable[[], None]]:
    """Keep the store open in another process; yield a function that replaces its SST files."""
    command = [sys.executable, "-c", _TIKV, str(path), str(file_size)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        stdin, stdout = process.stdin, process.stdout
        assert stdin is not None
        assert stdout is not None

        def compact() -> None:
            stdin.write(b"\n")
            stdin.flush()
            assert stdout.readline() == b"\n"

        try:
            assert stdout.readline() == b"\n"
            yield compact
        finally:
            process.kill()


def pinned(path: Path, pids: Iterable[int] = ()) -> set[str]:
    """Return the names of the store's deleted files that this process or one of `pids` has open."""
    found = set()
    for link in (
        link for pid in (os.getpid(), *pids) for link in Path(f"/proc/{pid}/fd").iterdir()
    ):
        with contextlib.suppress(OSError):
            target = os.readlink(link)
            if target.startswith(f"{path}/") and target.endswith(" (deleted)"):
                found.add(Path(target.removesuffix(" (deleted)")).name)
    return found


def wait_until(is_reached: Callable[[], object]) -> None:
    """Wait for something that a background thread or another process does."""
    deadline = time.monotonic() + 60
    while not is_reached():
        assert time.monotonic() < deadline
        time.sleep(0.01)
