"""A replay by key range equals a model, and finds the gaps and damage that a serial read finds."""

import pytest

from bkctl.codec.proto.log_backup_pb2 import Metadata
from bkctl.errors import TempSpaceError
from bkctl.mvcc.format.keys import decode_ts
from bkctl.pitr.log import part_index, sorting
from bkctl.pitr.log.spool import Spool
from bkctl.pitr.replay import logged_tables, range_passes
from bkctl.pitr.replay.evidence import commit_counts
from bkctl.process.host.temp_space import objecting
from tests.pitr.replay.random_logs import changes, replay, write_log
from tests.support.br.table_backups import ddl_job
from tests.support.pitr.scenes import FULL, Scene, definition
from tests.support.soak import IS_SOAK

pytestmark = pytest.mark.usefixtures("one_process")


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(500 if IS_SOAK else 25))
def test_a_random_log(tmp_path, monkeypatch, seed):
    writes = write_log(tmp_path, seed)
    monkeypatch.setattr(range_passes, "RANGE_BYTES", 5000)
    monkeypatch.setattr(sorting, "RUN_BYTES", 3000)
    monkeypatch.setattr(commit_counts, "_SLICE_RECORDS", 40)
    monkeypatch.setattr(part_index, "_MOMENT", 0)
    found = replay(tmp_path, seed)
    if writes is not None:
        at, covered, versions, *_ = found
        newest = {key: (ts, key, value) for ts, key, value in writes if ts <= at and key in covered}
        assert versions == [each for _, each in sorted(newest.items()) if each[2]]
        start, rows = changes(tmp_path, seed)
        before = {key: value for ts, key, value in writes if ts <= start}
        assert [each[1] for each in rows] == [before.get(each[0]) for each in rows]
    monkeypatch.setattr(range_passes.RangePasses, "run", lambda *_: [])
    assert replay(tmp_path, seed) == found


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(200 if IS_SOAK else 12))
def test_times_that_are_too_narrow_change_no_result(tmp_path, monkeypatch, seed):
    write_log(tmp_path, seed, damage=0)
    monkeypatch.setattr(range_passes, "RANGE_BYTES", 5000)
    intact = replay(tmp_path, seed), changes(tmp_path, seed)
    for path in tmp_path.rglob("*.meta"):
        meta = Metadata.FromString(path.read_bytes())
        for part in (each for each in meta.file_groups[0].parts if each.cf == "write"):
            times = [decode_ts(key[-8:]) for key in (part.start_key, part.end_key)]
            part.min_ts, part.max_ts = sorted(times)
        path.write_bytes(meta.SerializeToString())
    assert (replay(tmp_path, seed), changes(tmp_path, seed)) == intact


@pytest.mark.parametrize(("method", "is_gap"), [(1, False), (2, True)])
def test_an_open_ddl_job_is_followed_to_its_end(tmp_path, monkeypatch, method, is_gap):
    monkeypatch.setattr(logged_tables, "_LOOK_AHEAD", 5)
    scene, filling = Scene(tmp_path), definition(FULL)
    filling["index_info"][0]["backfill_state"] = 1
    scene.log.meta(b"DB:2", b"Table:%d" % FULL, filling, 20)
    scene.log.meta(b"DB:2", b"Table:%d" % FULL, definition(FULL), 22)
    scene.log.job(1, ddl_job(7, FULL, FULL, 19) | {"reorg_meta": {"reorg_tp": method}}, 90)
    assert ("ADD INDEX" in scene.gaps(at=30)) == is_gap


def test_a_log_that_cannot_fit_is_refused_before_its_download(tmp_path, monkeypatch):
    monkeypatch.delattr(Spool, "_download")
    with objecting(lambda *_: "it is full"), pytest.raises(TempSpaceError, match="needs 1 MiB"):
        Scene(tmp_path).gaps()
