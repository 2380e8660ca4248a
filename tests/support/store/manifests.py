"""Build a store, and find its MANIFEST."""

from __future__ import annotations

from pathlib import Path

from rocksdict import AccessType, Options, Rdict


def make_store(path: Path, flushes: int = 3) -> Path:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.create_missing_column_families(True)
    families = {name: Options(raw_mode=True) for name in ("lock", "write", "raft")}
    db = Rdict(str(path), options, column_families=families, access_type=AccessType.read_write())
    write = db.get_column_family("write")
    for part in range(flushes):
        for i in range(part * 100, part * 100 + 100):
            write[b"z%06d" % i] = b"v" * 20
            db[b"z%06d" % i] = b"v" * 300
        write.flush()
        db.flush()
    db.close()
    return path


def manifest_of(store: Path) -> Path:
    return store / (store / "CURRENT").read_text().strip()
