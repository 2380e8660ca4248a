"""Test that backups to real servers of each cloud type are exact or fail, even with faults."""

from __future__ import annotations

from pathlib import Path

import pytest

from bkctl.errors import StorageError
from bkctl.repository.backup_dir.directory import BackupDir
from bkctl.storage.url import open_storage, parse_storage
from tests.storage.clouds import CLOUDS, Endpoints, url_of
from tests.storage.gcs_sessions import GcsSessions
from tests.storage.servers import FaultProxy, one_in
from tests.support.backup.cloud_checks import FAULTS, assert_exact_and_stored, oracle
from tests.support.generated_stores import generated_stores
from tests.support.soak import some
from tests.support.take_backup import backup, whole

pytestmark = [pytest.mark.thorough, pytest.mark.xdist_group("object-stores")]


@pytest.mark.parametrize(
    ("kind", "index"),
    some(("s3", 3), ("azblob", 3), soak=(("gcs", 3), *((kind, 4) for kind in CLOUDS))),
)
def test_a_backup_to_a_cloud_is_exact(
    kind: str, index: int, endpoints: Endpoints, tmp_path: Path
) -> None:
    """Of one range: each file is many requests, and all are stored alike."""
    line = oracle(index)
    url = url_of(kind, endpoints[kind], tmp_path.name)
    store = generated_stores() / "mvcc-long"
    window = {"start_ts": line.start_ts, "end_ts": line.end_ts}
    report = backup(store, url, load_regions=whole, **window)  # type: ignore[arg-type]
    assert_exact_and_stored(report, line, url)


@pytest.mark.parametrize("kind", some("gcs", soak=("s3", "azblob")))
def test_faults_on_one_request_in_ten_never_give_a_wrong_backup(
    kind: str, endpoints: Endpoints, tmp_path: Path
) -> None:
    line = oracle(3)
    store = generated_stores() / "mvcc-long"
    sessions = GcsSessions() if kind == "gcs" else None
    proxy = FaultProxy(endpoints[kind], sessions=sessions, checks=True)
    plain = url_of(kind, endpoints[kind], tmp_path.name)
    with proxy.running():
        proxy.plan = one_in(10, 7, FAULTS)
        try:
            report = backup(
                store,
                url_of(kind, proxy.endpoint, tmp_path.name),  # type: ignore[arg-type]
                end_ts=line.end_ts,
                name="b",
                jobs=2,
                load_regions=whole,
                sst_max_size=200_000,
            )
        except StorageError:
            report = None
    assert proxy.faults
    if report is not None and report.status == "ok":
        assert_exact_and_stored(report, line, plain)
    else:
        with open_storage(parse_storage(plain)) as storage:
            assert not BackupDir(storage, "b").is_complete()
