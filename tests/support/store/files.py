"""List a store's files, and write to it from another process."""

from __future__ import annotations

import hashlib
from pathlib import Path

from bkctl.store.db.database import Database
from bkctl.store.open_store import Source

WRITER = """
import sys
from rocksdict import AccessType, Options, Rdict
options = Options(raw_mode=True)
options.create_if_missing(True)
options.create_missing_column_families(True)
families = {name: Options(raw_mode=True) for name in ("lock", "write", "raft")}
db = Rdict(sys.argv[1], options, column_families=families, access_type=AccessType.read_write())
write = db.get_column_family("write")
for i in range(1000):
    write[b"z%06d" % i] = b"v" * 50
write.flush()
for i in range(1000, 3000):
    write[b"z%06d" % i] = b"v" * 50
lock = db.get_column_family("lock")
lock[b"zlock"] = b"x"
print("ready", flush=True)
sys.stdin.read()
"""


def listing(folder: Path) -> list[tuple[str, int, int, int, str]]:
    return sorted(
        (
            str(path.relative_to(folder)),
            path.stat().st_size,
            path.stat().st_mtime_ns,
            path.stat().st_ctime_ns,
            hashlib.sha256(path.read_bytes()).hexdigest(),
        )
        for path in folder.rglob("*")
        if path.is_file()
    )


def count(source: Source, family: str = "write") -> int:
    database = Database(source.db_dir, source.path)
    try:
        scan, found = database.scan(family, b"z", b"{"), 0
        while records := scan.take(1024):
            found += len(records)
        return found
    finally:
        database.close()


def largest_sst(store: Path) -> Path:
    return max(store.glob("*.sst"), key=lambda path: path.stat().st_size)
