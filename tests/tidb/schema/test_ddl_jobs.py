"""Decoding TiDB's DDL jobs."""

import json

import pytest

from bkctl.tidb.schema.ddl_jobs import decode_jobs

TXN, INGEST, TXN_MERGE = ({"reorg_tp": kind} for kind in (1, 2, 3))


@pytest.mark.parametrize(
    ("own", "steps", "expected"),
    [
        (None, None, False),
        (TXN, None, True),
        (INGEST, None, False),
        ({}, [TXN_MERGE, {}], True),
        (TXN, [TXN, INGEST], False),
    ],
)
def test_a_job_is_transactional_only_if_all_its_backfills_are(own, steps, expected) -> None:
    stored = {"type": 7, "reorg_meta": own, "multi_schema_info": {"sub_jobs": steps}}
    [job] = decode_jobs(json.dumps(stored).encode(), "log")
    assert job.is_transactional is expected
