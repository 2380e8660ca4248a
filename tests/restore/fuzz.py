"""Fuzzes restores with backups whose files are mutated but have matching hashes.

    OPENBLAS_NUM_THREADS=1 python -m tests.restore.fuzz FIRST_SEED COUNT

Restores are fast when this runs as its own single-threaded process. The number of restores per
outcome is printed as JSON. Each restore must produce a store with the files' contents, or an error
that names the faulty file. Any other outcome ends the run with a traceback.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import sys
import tempfile
from collections import Counter
from pathlib import Path

from bkctl.maintain.fetch.download import FetchSettings
from bkctl.repository.backupmeta.meta import BackupFile, BackupMeta, RawRange, encode_meta
from bkctl.repository.read.chain_reader import BackupChoice
from bkctl.restore.directory.run import restore
from bkctl.restore.plan import RestoreRequest
from bkctl.sst.read.reader import SstReader
from bkctl.storage.url import parse_storage
from bkctl.store.snapshot.probe_process import SnapshotInspector
from tests.sst.mutations import mutated, sound_files
from tests.sst.table_builder import BytesReader

_NOT_VERIFIED = 5
"""Every so manieth restore is one with --skip-file-check."""


def make_backup(repository: Path, files: dict[str, bytes]) -> None:
    """Write a RawKV backup with one file per column family, and a matching backupmeta."""
    (repository / "b").mkdir(parents=True)
    described = []
    for family, data in files.items():
        name = f"{family}.sst"
        (repository / "b" / name).write_bytes(data)
        sha256 = hashlib.sha256(data).digest()
        described.append(BackupFile(name, sha256, b"", b"", 0, 0, 0, 0, 0, family, len(data)))
    ranges = tuple(RawRange(b"", b"", family) for family in files)
    meta = BackupMeta(1, "", tuple(described), 0, 1, is_raw_kv=True, raw_ranges=ranges)
    (repository / "b" / "backupmeta").write_bytes(encode_meta(meta))


def restore_one(folder: Path, sound: bytes, data: bytes, *, verify: bool) -> str:
    """Restore a backup of the valid file `sound` and the mutated file `data`; name the outcome."""
    repository, target = folder / "repo", folder / "db"
    make_backup(repository, {"default": sound, "write": data})
    result = restore(
        RestoreRequest(
            BackupChoice(parse_storage(str(repository))),
            target,
            fetching=FetchSettings(verify=verify, jobs=1),
        )
    )
    if result.findings:
        assert "write.sst" in str(result.findings[0]), result.findings
        assert sorted(folder.iterdir()) == [repository], "something is left"
        return "crash" if "crashed" in str(result.findings[0]) else "refused"
    if verify:
        assert scanned(target) == list(SstReader(BytesReader(data), "f1").entries())
    return "restored"


def scanned(target: Path) -> list[tuple[bytes, bytes]]:
    """Read the restored write CF, which has the mutated file, with RocksDB in a subprocess."""
    inspector = SnapshotInspector()
    try:
        inspector.open(target, target)
        return list(inspector.records("write", b"", b"\xff"))
    finally:
        inspector.close()


def main(first: int, count: int) -> None:
    """Do `count` restores, from seed `first` on."""
    ended: Counter[str] = Counter()
    with tempfile.TemporaryDirectory() as base:
        files = sound_files(Path(base))
        for seed in range(first, first + count):
            folder = Path(base) / "run"
            folder.mkdir()
            data = mutated(files[seed % len(files)], seed)
            ended[restore_one(folder, files[0], data, verify=seed % _NOT_VERIFIED != 0)] += 1
            shutil.rmtree(folder)
    print(json.dumps(ended))


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
