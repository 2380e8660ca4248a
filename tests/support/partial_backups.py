"""Make a partial backup that has lost exactly the chosen keys of a complete one."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from functools import reduce
from operator import xor
from pathlib import Path

from msgspec.structs import replace

from bkctl.keys import ALL_KEYS, KeyRange, KeySet
from bkctl.mvcc.format.write import PUT
from bkctl.pitr.log.versions import LogVersion
from bkctl.pitr.replay.sst_files import BackupFiles
from bkctl.repository.backup_dir.report import Report
from bkctl.repository.backupmeta.covered_keys import CoveredKeys, UncoveredKeys
from bkctl.repository.backupmeta.meta import encode_meta
from bkctl.repository.read.chain_reader import open_chain
from bkctl.storage.local import LocalStorage


def pairs_in(repository: Path, name: str) -> dict[bytes, bytes]:
    with LocalStorage(repository) as storage:
        return dict(open_chain(storage, name).pairs(b"", b""))


def make_partial(
    repository: Path,
    name: str,
    folder: Path,
    lost: Iterable[tuple[bytes, bytes]],
    uncertain: Iterable[tuple[bytes, bytes]] = (),
) -> None:
    """Copy the backup `name` into `folder`, without the `lost` key ranges."""
    gone, doubted = (KeySet.of(KeyRange(*each) for each in ranges) for ranges in (lost, uncertain))
    folder.mkdir(parents=True)
    with LocalStorage(repository) as storage:
        chain = open_chain(storage, name)
        written = BackupFiles(folder, chain.end_ts, lambda: None)
        written.write(
            LogVersion(each.key, each.commit_ts, each.commit_ts - 1, PUT, each.value)
            for each in chain.scan(b"", b"")
            if each.key not in gone
        )
        files, size = written.files, sum(each.size for each in written.files)
        meta = replace(
            chain.newest[1],
            files=tuple(files),
            start_version=0,
            backup_size=size,
            tables=None,
            is_partial=True,
        )
    data = encode_meta(meta)
    report = Report(
        folder.name,
        "partial",
        "txn",
        0,
        meta.end_version,
        cluster_id=meta.cluster_id,
        files=len(files),
        total_kvs=sum(each.total_kvs for each in files),
        total_bytes=sum(each.total_bytes for each in files),
        crc64xor=reduce(xor, (each.crc64xor for each in files), 0),
        size=size,
        backupmeta_sha256=hashlib.sha256(data).digest(),
        covered=tuple(CoveredKeys(each, 0, meta.end_version) for each in (ALL_KEYS - gone).ranges),
        lost=tuple(UncoveredKeys(each, 0, "a corrupt block") for each in gone.ranges),
        uncertain=tuple(UncoveredKeys(each, 0, "a lagging replica") for each in doubted.ranges),
    )
    (folder / "report.json").write_bytes(report.to_json())
    (folder / "backupmeta").write_bytes(data)
