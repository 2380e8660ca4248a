"""A restore does not end with 0 if a DDL job from the backup will delete restored data."""

import json

import pytest

from tests.restore.into_cluster import Archive, restore
from tests.support.fake_cluster.cluster import Cluster
from tests.support.take_backup import backup
from tests.tidb.made import column, number, row_key, row_v2
from tests.tidb.stores import opened

pytestmark = pytest.mark.usefixtures("at_once")

ADD_INDEX, TRUNCATE, RUNNING, DONE = 7, 11, 1, 4
DROP_COLUMN, SEVERAL = 6, 61


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("kind", "steps", "state", "code"),
    [
        (TRUNCATE, [], RUNNING, 8),
        (TRUNCATE, [], DONE, 0),
        (ADD_INDEX, [], RUNNING, 0),
        (SEVERAL, [ADD_INDEX, DROP_COLUMN], RUNNING, 8),
        (SEVERAL, [ADD_INDEX, ADD_INDEX], RUNNING, 0),
    ],
)
def test_only_a_job_that_will_delete_data_changes_the_exit_code(tmp_path, kind, steps, state, code):
    meta = column(2, "job_meta", kind=252)
    meta["type"] |= {"Charset": "binary", "Collate": "binary"}
    store, tidb = opened(tmp_path / "store")
    with store:
        queue = tidb.create_table("mysql", "tidb_ddl_job", cols=[column(1, "job_id", 515, 8), meta])
        changes = {"sub_jobs": [{"type": each} for each in steps]}
        job = json.dumps({"type": kind, "state": state, "multi_schema_info": changes}).encode()
        tidb.put(row_key(queue["id"], number(9)), row_v2({2: job}))
        end = tidb.mark()
    backup(tmp_path / "store", tmp_path / "backups", end_ts=end)
    with Cluster(tmp_path / "cluster", stores=1) as cluster:
        done = restore(Archive(tmp_path / "backups", ({}, {})), cluster, tmp_path)
    assert (done.code, "DDL job 9" in done.stderr) == (code, True), done.stderr


@pytest.mark.parametrize(("status", "code"), [(b"pending", 0), (b"running", 8)])
def test_an_import_that_has_begun_changes_the_exit_code(tmp_path, status, code):
    store, tidb = opened(tmp_path / "store")
    with store:
        columns = [column(1, "id", 515, 8), column(2, "status")]
        queue = tidb.create_table("mysql", "tidb_import_jobs", cols=columns)
        tidb.put(row_key(queue["id"], number(9)), row_v2({2: status}))
        end = tidb.mark()
    backup(tmp_path / "store", tmp_path / "backups", end_ts=end)
    with Cluster(tmp_path / "cluster", stores=1) as cluster:
        done = restore(Archive(tmp_path / "backups", ({}, {})), cluster, tmp_path)
    assert (done.code, "IMPORT INTO job 9" in done.stderr) == (code, True), done.stderr
