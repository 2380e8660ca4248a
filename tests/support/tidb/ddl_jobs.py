"""Build the DDL jobs that set table attributes."""

from __future__ import annotations

import json

from tests.tidb.made import Json


def job(kind: int, table: Json, query: str = "", table_id: int = 0, state: int = 6) -> bytes:
    """Return a finished DDL job as TiDB 8.5 stores it; `table` is the schema after the job."""
    document = {"id": 1, "type": kind, "table_id": table_id or table["id"], "state": state}
    document |= {"raw_args": None, "query": query, "binlog": {"TableInfo": table}}
    return json.dumps(document, separators=(",", ":")).encode()
