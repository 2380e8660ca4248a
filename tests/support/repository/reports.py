"""Build the report of a backup in a listing."""

from __future__ import annotations

from bkctl.repository.backup_dir.report import RangeCounts, Report


def report(name: str, start_ts: int = 0, end_ts: int = 10, **fields: object) -> Report:
    made: dict[str, object] = {
        "name": name,
        "status": "ok",
        "mode": "txn",
        "start_ts": start_ts,
        "end_ts": end_ts,
        "store_id": 4,
        "cluster_id": 7,
        "ranges": RangeCounts(1, 1, 0, 0),
        "files": 0,
        "total_kvs": 0,
        "total_bytes": 0,
        "crc64xor": 0,
        "size": 0,
        "seconds": 5.0,
        "started_at": 1000.0,
    }
    return Report(**(made | fields))  # type: ignore[arg-type]
