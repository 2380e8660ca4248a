"""Schemas and DDL jobs from the real log backup."""

from __future__ import annotations

from bkctl.pitr.log.backup import open_log
from bkctl.pitr.log.base import open_base
from bkctl.pitr.log.schemas import finished_jobs, ids_created_after, schema_reader_at
from bkctl.storage.local import LocalStorage
from tests.support.real_stores import real_backups, sql_moments


def test_the_tables_at_each_moment_are_those_that_sql_showed():
    folder, moments = real_backups(), sql_moments()[1:-1]
    log = open_log(LocalStorage(folder / "log"))
    chain = open_base(LocalStorage(folder / "full"), log, log.range.end_ts)
    for moment in moments[::2]:
        tables = schema_reader_at(chain, log, moment["ts"]).all_tables()
        found = {
            table.full_name: [
                column["name"]["O"] for column in table.document["cols"] if not column["hidden"]
            ]
            for table in tables
            if not table.database.is_system
        }
        assert found == {name: table["columns"] for name, table in moment["tables"].items()}
    jobs = finished_jobs(log, chain.end_ts, log.range.end_ts)
    assert [each.job.type for each in jobs] == [11, 14, 7, 4, 5, 3]
    created = {moments[-1]["tables"][name]["table_id"] for name in ("shop.queue", "shop.coupons")}
    assert ids_created_after(chain, log) == created
