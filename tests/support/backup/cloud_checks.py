"""Faults of cloud servers, and the check that a backup there is exact."""

from __future__ import annotations

import hashlib

from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.repository.backup_dir.report import Report
from bkctl.storage.url import open_storage, parse_storage
from tests.storage.servers import Fault
from tests.support.generated_stores import generated_stores
from tests.support.oracles import OracleLine, read_oracle

FAULTS = (Fault.STATUS_503, Fault.STATUS_429, Fault.CUT_REQUEST, Fault.CUT_ANSWER)


def oracle(index: int) -> OracleLine:
    return read_oracle(generated_stores() / "mvcc-long.oracle")[index]


def assert_exact_and_stored(report: Report, line: OracleLine, url: str) -> None:
    assert report.status == "ok", report.errors
    assert (report.total_kvs, report.total_bytes, report.crc64xor) == (
        line.kvs,
        line.bytes,
        line.crc64xor,
    )
    with open_storage(parse_storage(url)) as storage:
        backup_dir = BackupDir(storage, report.name)
        meta = backup_dir.read_meta()
        assert len(meta.files) == report.files
        for file in meta.files:
            content = storage.read(backup_dir.object_name(file.name))
            assert hashlib.sha256(content).digest() == file.sha256
        assert not any("checkpoint" in info.name for info in backup_dir.list_files())
