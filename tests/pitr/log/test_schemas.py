"""Schemas and DDL jobs from the real log backup."""

from __future__ import annotations

import json

import pytest
import zstandard

from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.base import open_base
from bkctl.pitr.log.schemas import finished_jobs, ids_created_after, schema_reader_at
from bkctl.storage.local import LocalStorage
from tests.support.oracles import require_shared


def test_the_tables_at_each_moment_are_those_that_sql_showed():
    folder = require_shared() / "pitr"
    if not folder.is_dir():
        pytest.skip("the real log backup is not here")
    with zstandard.open(folder / "truth.json.zst") as file:
        moments = json.load(file)["moments"][1:]
    log = open_log(LocalStorage(folder / "log"))
    chain = open_base(LocalStorage(folder / "full"), log, log.range.end_ts)
    for moment in moments[::2]:
        tables = schema_reader_at(chain, log, moment["ts"]).all_tables()
        found = {
            table.full_name: [column["name"]["O"] for column in table.document["cols"]]
            for table in tables
            if not table.database.is_system
        }
        assert found == {name: table["columns"] for name, table in moment["tables"].items()}
    jobs = finished_jobs(log, chain.end_ts, log.range.end_ts)
    assert [each.job.type for each in jobs] == [11, 14, 7, 4, 5, 5, 3]
    assert ids_created_after(chain, log) == {133, 140}
